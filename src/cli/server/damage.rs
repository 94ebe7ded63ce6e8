//! What a server does if the state of its node is damaged, and what `--salvage` does.
//!
//! Damaged records don't concern this module: the [store](crate::node::StoreSettings::on_disk) gets them back itself.

use crate::core::record::Record;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::NodeId;
use crate::core::sets::{Placement, Salvage};
use crate::core::tree::{Anchor, Collection, PageId, TreeId};
use crate::location::LocationError;
use crate::location::state::{Memory, NodeState, backup, installed, load_promises, peek, whose};
use crate::node::open_engine;
use crate::storage::StorageError;
use crate::storage::data_dir::DataDir;
use crate::storage::disk::{DiskEngine, Salvaged};
use crate::storage::engine::Engine;
use crate::text::{counted, escape};
use anyhow::Context;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The most lost keys in the log. The file has all.
const MOST_NAMED: usize = 10;

/// The file with the keys that a salvage has lost.
const LOST_KEYS: &str = "lost-keys.txt";

/// A member whose votes, clock or layout can't be read. It could break promises that it has made.
pub(super) struct Damaged {
    pub(super) why: String,
    pub(super) id: NodeId,
    /// Its last layout that can be read.
    pub(super) last: Arc<Layout>,
}

impl Damaged {
    /// The member of a directory, if it is damaged and known.
    pub(super) fn of(directory: &DataDir) -> Option<Self> {
        let vault = directory.vault();
        let why = match NodeState::read(Arc::new(directory.vault())).err()? {
            LocationError::Storage(StorageError::Corrupt { what }) => what,
            LocationError::Damaged(what) => {
                format!("the state in {} is damaged ({what})", directory.path().display())
            }
            _ => return None,
        };
        let saved = backup::load(&vault);
        let id = whose(&vault).or(saved.as_ref().map(|(id, _)| *id))?;
        let last = installed(&vault).ok().flatten().or(saved.map(|(_, layout)| Arc::new(layout)))?;
        Some(Damaged { why, id, last })
    }

    /// Whether the other members can remove it, and give a new node its keys.
    pub(super) fn can_be_replaced(&self) -> bool {
        let is_other = |id| id != self.id;
        self.last.has_majority(is_other) && self.last.can_be_gathered(is_other)
    }

    pub(super) fn is_alone(&self) -> bool {
        self.last.ids().eq([self.id])
    }
}

/// Makes a damaged directory usable with the data that can be read, and logs the losses. Blocks.
pub(super) fn salvage(directory: &DataDir) -> anyhow::Result<()> {
    let path = directory.path().display();
    let restores = Damaged::of(directory).is_some() && backup::restore_alone(&directory.vault())?;
    if restores {
        news!("the node's state in {path} was damaged, and is restored; no key is lost by that");
    }
    let memory @ Memory::Member(_) = peek(&directory.vault())?.0 else { return Ok(()) };
    match open_engine(directory, memory).map(|engine| engine.lost()) {
        Ok(lost) if lost.slots.is_empty() => {
            if !restores {
                news!("{path} needs no salvage: leave --salvage out, so that it never happens unasked");
            }
            return Ok(());
        }
        Ok(_) | Err(StorageError::Corrupt { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    news!("salvaging: copying all that can be read in {path}");
    let mut salvaged = DiskEngine::salvage(&directory.engine_path(), logs_of(directory)?.as_ref())?;
    name_collections(directory, &mut salvaged.lost_keys)?;
    let list = salvaged.aside.join(LOST_KEYS);
    let keys: String = salvaged.lost_keys.iter().map(|key| escape(key) + "\n").collect();
    std::fs::write(&list, keys).with_context(|| format!("writing {} failed", list.display()))?;
    news!("salvaged {}; {}", counted(salvaged.keys, "key"), losses(&salvaged));
    news!("the damaged files are in {}: delete them when you no longer need them", salvaged.aside.display());
    Ok(())
}

/// What the node's state says about its logs; `None` if it has none. A node whose state is damaged needs none either,
/// because another one replaces it.
fn logs_of(directory: &DataDir) -> anyhow::Result<Option<Salvage>> {
    if Damaged::of(directory).is_some() {
        return Ok(None);
    }
    let state = NodeState::read(Arc::new(directory.vault()))?;
    let Some(layout) = state.layout.filter(|layout| layout.has_logs()) else { return Ok(None) };
    Ok(Some(Salvage {
        me: state.id,
        placement: Placement::new(layout),
        promises: load_promises(&directory.vault())?,
        clock_mark: state.clock_mark,
        time_ms: state.expired_ms,
    }))
}

/// Replaces the keys of lost pages by those of their collections. A page stays if this node lacks its anchor.
fn name_collections(directory: &DataDir, lost: &mut BTreeSet<Bytes>) -> anyhow::Result<()> {
    let tree_of = |key: &Bytes| PageId::of_key(key).map(|page| page.tree);
    let trees = BTreeSet::from_iter(lost.iter().filter_map(tree_of));
    let Some(layout) = installed(&directory.vault())?.filter(|_| !trees.is_empty()) else { return Ok(()) };
    let engine = DiskEngine::reopen(directory.engine_path())?;
    let slots = Vec::from_iter(engine.estimates().into_iter().map(|(slot, _)| slot));
    let get = |key: &[u8]| -> Option<Record> {
        let segment = layout.segment(key);
        engine.get(*slots.iter().rfind(|slot| slot.segment == segment)?, key).ok()?
    };
    // A key that this node doesn't have may have the root.
    let may_have_root = |key: &Bytes, tree: TreeId| {
        get(key).is_none_or(|record| {
            record.is_intent() || Collection::peek(&record).is_some_and(|(id, _)| id == tree)
        })
    };
    let mut named = BTreeSet::new();
    for tree in trees {
        if let Some(anchor) = get(&tree.anchor()).and_then(|record| Anchor::decode(&record.value?)) {
            lost.extend(anchor.keys.into_iter().filter(|key| may_have_root(key, tree)));
            named.insert(tree);
        }
    }
    lost.retain(|key| tree_of(key).is_none_or(|tree| !named.contains(&tree)));
    Ok(())
}

fn losses(Salvaged { lost_keys, lost_batches, gaps, lost_records, .. }: &Salvaged) -> String {
    let mut lost = Vec::new();
    if !lost_keys.is_empty() {
        let named: Vec<_> = lost_keys.iter().take(MOST_NAMED).map(|key| escape(key)).collect();
        let more = if lost_keys.len() > MOST_NAMED { ", ..." } else { "" };
        let keys = counted(lost_keys.len(), "key");
        lost.push(format!("the last write of {keys} ({}{more}; see {LOST_KEYS})", named.join(", ")));
    }
    if *lost_batches > 0 {
        lost.push(format!("{lost_batches} of the recent batches of writes"));
    }
    if *lost_records > 0 {
        lost.push(format!(
            "parts of tables, with at least {} of unknown keys",
            counted(*lost_records, "record")
        ));
    } else if *gaps > 0 {
        lost.push("parts of tables, whose keys are unknown".into());
    }
    match lost.is_empty() {
        true => "no loss was found, but that of a whole table may not show".into(),
        false => format!(
            "lost: {}. Such a key may have an older value now, even if it was deleted",
            lost.join("; ")
        ),
    }
}
