//! The state that a node has to remember across restarts, or it would break promises that it made to the ring: its id,
//! the installed layout, its vote, an upper limit of its clock, and the terms that it has promised to its replica sets.
//!
//! Each item is a small file that is replaced as a whole and is durable when the call returns. A node without a disk
//! keeps them in memory. It starts with a new id each time, so the promises that it forgot don't bind it.
//!
//! A member also keeps a backup of its id and its layout. While that exists, a missing item counts as damage.

pub(crate) mod backup;
pub(crate) mod founder;

use super::LocationError;
use crate::core::log::Term;
use crate::core::record::clock::Stamp;
use crate::core::ring::ballot::Vote;
use crate::core::ring::layout::{Kind, Layout};
use crate::core::ring::names::Name;
use crate::core::ring::node::{Address, Generation, NodeId};
use crate::core::ring::protocol::{LOGS, Protocols};
use crate::core::ring::replacement::Predecessor;
use crate::core::sets::{Set, codec};
use crate::storage::StorageError;
use crate::storage::vault::Vault;
use crate::wire::convert::{self, Malformed};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;
use std::sync::Arc;

const IDENTITY: &str = "identity";
const LAYOUT: &str = "layout";
const VOTE: &str = "vote";
const CLOCK: &str = "clock";
const EXPIRED: &str = "expired";
const CLOCK_STEP: &str = "clock-step";
const PROMISES: &str = "promises";
const LEFT: &str = "left";
const REMOVED: &str = "removed";
const ADDRESSES: &str = "addresses";
const NAMES: &str = "names";
const REPLACES: &str = "replaces";
const WAS_REMOVED: &str = "was-removed";
const OLD_DATA: &str = "old-data";

/// What [`REPLACES`] has in place of an id. Versions that don't know such a word ignore it.
const NAMESAKE: &str = "namesake";
const MISSING: &str = "missing";

/// The names of the items that make up a [`NodeState`].
#[cfg(any(feature = "fuzzing", all(test, feature = "store")))]
pub(crate) const BLOBS: [&str; 8] = [IDENTITY, LAYOUT, VOTE, CLOCK, LEFT, REMOVED, ADDRESSES, EXPIRED];

/// No node restarts so often. A higher generation is damaged data, and counting on from it could overflow.
const MAX_GENERATION: Generation = 1 << 62;

/// See the module's documentation.
#[derive(Clone)]
pub struct NodeState {
    vault: Arc<dyn Vault>,
    /// The node's id.
    pub id: NodeId,
    /// The node's generation, which grows with each start.
    pub generation: Generation,
    /// The installed layout.
    pub layout: Option<Arc<Layout>>,
    /// The last layout of the ring that the node left or was removed from. It helps to find that ring again.
    pub left: Option<Arc<Layout>>,
    /// The node's vote about the epoch after the installed one.
    pub vote: Vote<Arc<Layout>>,
    /// An upper limit for all stamps that the node has given.
    pub clock_mark: Stamp,
    /// The time by which values have expired, in milliseconds since 1970.
    pub expired_ms: u64,
    /// How far the wall clocks have stepped ahead of that time, in milliseconds.
    pub clock_step_ms: u64,
    /// The last known addresses of the other members. They may differ from those in the layout.
    pub addresses: BTreeMap<NodeId, Address>,
    /// The last known names of the other members.
    pub(super) names: BTreeMap<NodeId, Name>,
    /// The member that this node still has to replace.
    pub(super) replaces: Option<Predecessor>,
    /// Whether this node is new because the ring has removed the last one in this directory.
    pub(super) was_removed: bool,
}

impl std::fmt::Debug for NodeState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeState")
            .field("id", &self.id)
            .field("generation", &self.generation)
            .finish_non_exhaustive()
    }
}

/// What a data directory belongs to, read without starting its node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Memory {
    /// It is empty.
    Fresh,
    /// A member of a ring of this kind.
    Member(Kind),
    /// A node that left a ring of this kind.
    Left(Kind),
    /// A node that was removed from a ring of this kind. The directory may have the only copy of some records, so it
    /// has to be set aside and not overwritten.
    Removed(Kind),
}

fn load_layout(vault: &dyn Vault, name: &str) -> Result<Option<Arc<Layout>>, LocationError> {
    let Some(bytes) = vault.load(name)? else { return Ok(None) };
    Ok(Some(Arc::new(convert::layout_from_bytes(&bytes)?)))
}

/// Fails if this program doesn't speak the version of the protocol that this ring uses.
pub(super) fn check_version(layout: &Layout) -> Result<(), LocationError> {
    match layout.understands(Protocols::OWN) {
        true => Ok(()),
        false => Err(LocationError::OtherVersion(layout.name.clone())),
    }
}

/// Reads what a data directory belongs to, and the name of the ring. Changes nothing.
#[doc(hidden)]
pub fn peek(vault: &dyn Vault) -> Result<(Memory, Option<String>), LocationError> {
    let named =
        |memory: fn(Kind) -> Memory, layout: &Layout| (memory(layout.kind), Some(layout.name.clone()));
    Ok(if let Some(layout) = removed_from(vault)? {
        named(Memory::Removed, &layout)
    } else if let Some(layout) = installed(vault)? {
        named(Memory::Member, &layout)
    } else if let Some(layout) = load_layout(vault, LEFT)? {
        named(Memory::Left, &layout)
    } else {
        (Memory::Fresh, None)
    })
}

/// The last layout of the ring that the vault's node was removed from; `None` if it was not removed. For a new node in
/// its place, save this layout with [`save_departure`], so that it finds the ring.
#[doc(hidden)]
pub fn removed_from(vault: &dyn Vault) -> Result<Option<Arc<Layout>>, LocationError> {
    load_layout(vault, REMOVED)
}

/// The id of the node that a data directory belongs to, if it can be read.
#[doc(hidden)]
pub fn whose(vault: &dyn Vault) -> Option<NodeId> {
    parse_identity(&vault.load(IDENTITY).ok()??).map(|(id, _)| id)
}

/// The installed layout of the node that a data directory belongs to.
///
/// Fails if the ring uses a version of the protocol that this program doesn't speak, because it could misread the data.
#[doc(hidden)]
pub fn installed(vault: &dyn Vault) -> Result<Option<Arc<Layout>>, LocationError> {
    let layout = load_layout(vault, LAYOUT)?;
    layout.as_deref().map_or(Ok(()), check_version)?;
    Ok(layout)
}

impl NodeState {
    /// Loads the state of the vault's node and raises its generation, which is durable on return. If the vault is
    /// empty, or its node left the ring, this makes a new node with a new id.
    pub fn open(vault: Arc<dyn Vault>) -> Result<Self, LocationError> {
        NodeState::open_as(vault, NodeId(super::Sources::default().random()))
    }

    /// Like [`NodeState::open`], for a test that chooses the id of a new node. No other node may ever have that id.
    pub fn open_as(vault: Arc<dyn Vault>, new_id: NodeId) -> Result<Self, LocationError> {
        let mut state = NodeState::read(vault)?;
        if state.layout.is_none() {
            state.id = new_id;
            // The sets of a former node in this directory are not those of the new one.
            state.vault.remove(PROMISES)?;
        }
        if state.layout.as_deref().is_some_and(Layout::awaits_upgrade) {
            state.vault.save(OLD_DATA, b"yes")?;
        }
        state.save_identity()?;
        Ok(state)
    }

    /// Loads the state without saving anything. A new node has no id yet.
    pub(crate) fn read(vault: Arc<dyn Vault>) -> Result<Self, LocationError> {
        let layout = installed(&*vault)?;
        let left = load_layout(&*vault, LEFT)?;
        backup::check_complete(&*vault, layout.is_some())?;
        let identity = match vault.load(IDENTITY)? {
            Some(bytes) => Some(parse_identity(&bytes).ok_or(Malformed::Range("the node's identity"))?),
            None => None,
        };
        let (id, generation) = match (identity, &layout) {
            (Some((id, generation)), Some(_)) => (id, generation + 1),
            (None, Some(_)) => return Err(Malformed::Missing("the node's identity").into()),
            (_, None) => (NodeId(0), 1),
        };
        let vote = match (&layout, vault.load(VOTE)?) {
            (Some(layout), Some(bytes)) => {
                let (target, vote) = convert::vote_from_bytes(&bytes)?;
                layout.recalls(target, vote)
            }
            _ => Vote::default(),
        };
        // Damage to the promises has to show here, like that to the other items.
        if layout.as_deref().is_some_and(Layout::has_logs) {
            load_promises(&*vault)?;
        }
        let time = |name| match vault.load(name)? {
            Some(bytes) => bytes
                .try_into()
                .map(u64::from_be_bytes)
                .map_err(|_error| LocationError::from(Malformed::Range("the clock's mark"))),
            None => Ok(0),
        };
        let (clock_mark, expired_ms) = (time(CLOCK)?, time(EXPIRED)?);
        let clock_step_ms = time(CLOCK_STEP)?;
        // The members send these again, so a damaged list is left out.
        let addresses = load_list(&*vault, ADDRESSES).unwrap_or_default();
        let names = load_list(&*vault, NAMES).unwrap_or_default();
        let (left, replaces) = (left.filter(|_| layout.is_none()), predecessor(&*vault));
        Ok(NodeState {
            was_removed: matches!(vault.load(WAS_REMOVED), Ok(Some(_))),
            vault,
            id,
            generation,
            layout,
            left,
            vote,
            clock_mark,
            expired_ms,
            clock_step_ms,
            addresses,
            names,
            replaces,
        })
    }

    /// The vault that keeps this state.
    pub fn vault(&self) -> Arc<dyn Vault> {
        self.vault.clone()
    }

    fn save_identity(&self) -> Result<(), StorageError> {
        save_identity(&*self.vault, self.id, self.generation)
    }

    /// Raises the generation after the node was wrongly declared down.
    pub fn raise_generation(&mut self, to: Generation) -> Result<(), StorageError> {
        self.generation = self.generation.max(to);
        self.save_identity()
    }
}

fn save_identity(vault: &dyn Vault, id: NodeId, generation: Generation) -> Result<(), StorageError> {
    vault.save(IDENTITY, format!("{id} {generation}\n").as_bytes())
}

fn parse_identity(bytes: &[u8]) -> Option<(NodeId, Generation)> {
    let (id, generation) = std::str::from_utf8(bytes).ok()?.trim_end().split_once(' ')?;
    let generation = generation.parse().ok().filter(|generation| *generation <= MAX_GENERATION)?;
    Some((id.parse().ok()?, generation))
}

/// Loads an item that has a line for each member.
fn load_list<T: FromStr>(vault: &dyn Vault, name: &str) -> Option<BTreeMap<NodeId, T>> {
    let member = |line: &str| {
        let (id, value) = line.split_once(' ')?;
        Some((id.parse().ok()?, value.parse().ok()?))
    };
    String::from_utf8(vault.load(name).ok()??).ok()?.lines().map(member).collect()
}

fn save_list(
    vault: &dyn Vault,
    name: &str,
    all: &BTreeMap<NodeId, impl Display>,
) -> Result<(), StorageError> {
    let lines: String = all.iter().map(|(id, value)| format!("{id} {value}\n")).collect();
    vault.save(name, lines.as_bytes())
}

/// Saves the addresses of the members.
#[doc(hidden)]
pub fn save_addresses(vault: &dyn Vault, all: &BTreeMap<NodeId, Address>) -> Result<(), StorageError> {
    save_list(vault, ADDRESSES, all)
}

/// Saves the names of the members.
pub(super) fn save_names(vault: &dyn Vault, all: &BTreeMap<NodeId, Name>) -> Result<(), StorageError> {
    save_list(vault, NAMES, all)
}

/// The member that this node still has to replace. If the item is damaged, that member stays until an operator or the
/// ring removes it.
pub(crate) fn predecessor(vault: &dyn Vault) -> Option<Predecessor> {
    match String::from_utf8(vault.load(REPLACES).ok()??).ok()?.as_str() {
        NAMESAKE => Some(Predecessor::Namesake),
        MISSING => Some(Predecessor::Missing),
        id => id.parse().ok().map(Predecessor::Id),
    }
}

/// Saves which member this node has to replace, if any.
pub(crate) fn save_predecessor(vault: &dyn Vault, member: Option<Predecessor>) -> Result<(), StorageError> {
    match member {
        Some(Predecessor::Id(id)) => vault.save(REPLACES, id.to_string().as_bytes()),
        Some(Predecessor::Namesake) => vault.save(REPLACES, NAMESAKE.as_bytes()),
        Some(Predecessor::Missing) => vault.save(REPLACES, MISSING.as_bytes()),
        None => vault.remove(REPLACES),
    }
}

/// Saves whether this node is new because the ring has removed the last one in this directory.
pub(crate) fn save_was_removed(vault: &dyn Vault, was_removed: bool) -> Result<(), StorageError> {
    if was_removed { vault.save(WAS_REMOVED, b"yes") } else { vault.remove(WAS_REMOVED) }
}

/// Whether the node has started with the data of an earlier program, and has not opened its logs since. Its engine
/// can't show that, because a salvage keeps the records and drops the logs.
#[doc(hidden)]
pub fn has_old_data(vault: &dyn Vault) -> Result<bool, StorageError> {
    Ok(vault.load(OLD_DATA)?.is_some())
}

/// Saves that the node has no [old data](has_old_data) any more.
#[doc(hidden)]
pub fn save_upgraded(vault: &dyn Vault) -> Result<(), StorageError> {
    vault.remove(OLD_DATA)
}

/// Saves the installed layout. From the first vote of an upgrade on, the data directory has format 3.
#[doc(hidden)]
pub fn save_layout(vault: &dyn Vault, layout: &Layout) -> Result<(), StorageError> {
    if layout.kind == Kind::Store && layout.speaks(LOGS) {
        vault.allow_logs()?;
    }
    founder::update(vault, layout)?;
    vault.save(LAYOUT, &convert::layout_bytes(layout))?;
    backup::update(vault, layout)
}

/// Saves the vote about the epoch `target`.
#[doc(hidden)]
pub fn save_vote(vault: &dyn Vault, target: u64, vote: &Vote<Arc<Layout>>) -> Result<(), StorageError> {
    vault.save(VOTE, &convert::vote_bytes(target, vote))
}

/// Saves an upper limit for the stamps that this node gives.
#[doc(hidden)]
pub fn save_clock(vault: &dyn Vault, mark: Stamp) -> Result<(), StorageError> {
    vault.save(CLOCK, &mark.to_be_bytes())
}

/// Saves the last [promise](crate::core::sets::Outputs::promises) to each replica set. It replaces all earlier ones.
#[doc(hidden)]
pub fn save_promises(vault: &dyn Vault, promises: &[(Arc<Set>, Term)]) -> Result<(), StorageError> {
    vault.save(PROMISES, &codec::encode_promises(promises))
}

/// The promises that were saved last. A new node has none.
#[doc(hidden)]
pub fn load_promises(vault: &dyn Vault) -> Result<Vec<(Arc<Set>, Term)>, StorageError> {
    vault.load(PROMISES)?.map_or(Ok(Vec::new()), |bytes| codec::decode_promises(bytes.into()))
}

/// Saves the time by which values have expired.
#[doc(hidden)]
pub fn save_expired(vault: &dyn Vault, now_ms: u64) -> Result<(), StorageError> {
    vault.save(EXPIRED, &now_ms.to_be_bytes())
}

/// Saves how far the wall clocks have stepped ahead of the ring's time.
pub(super) fn save_clock_step(vault: &dyn Vault, step_ms: u64) -> Result<(), StorageError> {
    vault.save(CLOCK_STEP, &step_ms.to_be_bytes())
}

/// Saves that this node left its ring, with the ring's last layout.
#[doc(hidden)]
pub fn save_departure(vault: &dyn Vault, last: &Layout) -> Result<(), StorageError> {
    save_end(vault, LEFT, last)
}

/// Saves that this node was removed from its ring, with the ring's last layout.
#[doc(hidden)]
pub fn save_removal(vault: &dyn Vault, last: &Layout) -> Result<(), StorageError> {
    save_end(vault, REMOVED, last)
}

fn save_end(vault: &dyn Vault, how: &str, last: &Layout) -> Result<(), StorageError> {
    backup::remove(vault)?;
    vault.save(how, &convert::layout_bytes(last))?;
    vault.remove(VOTE)?;
    vault.remove(LAYOUT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::ring::ballot::Ballot;
    use crate::core::testing::ring_of;
    use crate::storage::vault::MemoryVault;

    #[test]
    fn a_restarted_member_keeps_its_id_and_gets_a_higher_generation() {
        let vault: Arc<dyn Vault> = Arc::new(MemoryVault::new());
        let first = NodeState::open(vault.clone()).unwrap();
        let layout = ring_of(3, 3, 8);
        let vote = Vote { promised: Ballot::new(3, first.id), accepted: None };
        save_layout(&*vault, &layout).unwrap();
        save_vote(&*vault, layout.epoch + 1, &vote).unwrap();
        save_clock(&*vault, 77).unwrap();
        let addresses = BTreeMap::from([(NodeId(2), "10.0.0.2:9900".parse().unwrap())]);
        save_addresses(&*vault, &addresses).unwrap();
        let again = NodeState::open(vault.clone()).unwrap();
        assert_eq!(again.addresses, addresses);
        assert_eq!((again.id, again.generation), (first.id, first.generation + 1));
        assert_eq!((again.vote, again.clock_mark), (vote, 77));
        assert_eq!(again.layout.as_deref(), Some(&layout));
        save_layout(&*vault, &layout.dual(&[], &[NodeId(1)].into()).unwrap()).unwrap();
        assert_eq!(
            NodeState::open(vault).unwrap().vote,
            Vote::default(),
            "a vote about another epoch is void"
        );
    }

    #[test]
    fn promises_survive_a_restart_and_a_member_that_has_lost_them_does_not_start() {
        let vault: Arc<dyn Vault> = Arc::new(MemoryVault::new());
        let id = NodeState::open(vault.clone()).unwrap().id;
        let layout = ring_of(3, 3, 8).beginning_logs();
        save_layout(&*vault, &layout).unwrap();
        assert_eq!(load_promises(&*vault).unwrap(), []);
        backup::check_complete(&*vault, true).unwrap();
        let promises = [(Arc::new(Set::new(layout.ring, [id, NodeId(2)])), Term { number: 5, leader: 1 })];
        save_promises(&*vault, &promises).unwrap();
        save_layout(&*vault, &layout.dual(&[], &[NodeId(1)].into()).unwrap()).unwrap();
        assert_eq!(load_promises(&*vault).unwrap(), promises);
        vault.remove(PROMISES).unwrap();
        assert!(backup::check_complete(&*vault, true).is_err());
    }

    #[test]
    fn a_malformed_identity_is_refused() {
        for bad in [&b""[..], b"\xff", b"00000000000000000000000000000001", b"1 1"] {
            assert_eq!(parse_identity(bad), None, "{bad:?}");
        }
        let identity = |generation: u64| format!("{} {generation}\n", NodeId(1)).into_bytes();
        assert_eq!(parse_identity(&identity(MAX_GENERATION)), Some((NodeId(1), MAX_GENERATION)));
        assert_eq!(parse_identity(&identity(u64::MAX)), None);
    }

    #[test]
    fn a_member_without_an_identity_does_not_start() {
        let vault: Arc<dyn Vault> = Arc::new(MemoryVault::new());
        save_layout(&*vault, &ring_of(3, 3, 8)).unwrap();
        std::assert_matches!(NodeState::open(vault), Err(LocationError::Damaged(_)));
    }

    #[test]
    fn votes_of_the_ring_before_a_forced_removal_are_void() {
        let vault: Arc<dyn Vault> = Arc::new(MemoryVault::new());
        NodeState::open(vault.clone()).unwrap();
        let ring = ring_of(3, 3, 8);
        let forced = ring.forced(crate::core::ring::node::RingId(99), &[NodeId(1)].into()).unwrap();
        assert!(forced.succeeds(ring.ring) && !ring.succeeds(forced.ring));
        let accepted = Arc::new(ring.dual(&[], &[NodeId(2)].into()).unwrap());
        let vote = Vote {
            promised: Ballot::new(1, NodeId(1)),
            accepted: Some((Ballot::new(1, NodeId(1)), accepted)),
        };
        save_vote(&*vault, forced.epoch + 1, &vote).unwrap();
        save_layout(&*vault, &forced).unwrap();
        assert_eq!(NodeState::open(vault).unwrap().vote, Vote::default());
    }

    #[test]
    fn the_directory_of_a_removed_node_says_that_it_was_removed() {
        let vault: Arc<dyn Vault> = Arc::new(MemoryVault::new());
        let layout = ring_of(3, 3, 8);
        save_layout(&*vault, &layout).unwrap();
        save_removal(&*vault, &layout).unwrap();
        assert_eq!(peek(&*vault).unwrap().0, Memory::Removed(Kind::Store));
        assert_eq!(removed_from(&*vault).unwrap().as_deref(), Some(&layout));
        let fresh = MemoryVault::new();
        save_departure(&fresh, &layout).unwrap();
        assert_eq!(peek(&fresh).unwrap().0, Memory::Left(Kind::Store));
    }

    #[test]
    fn a_node_that_left_comes_back_with_a_new_id_and_remembers_the_ring() {
        let vault: Arc<dyn Vault> = Arc::new(MemoryVault::new());
        let first = NodeState::open(vault.clone()).unwrap();
        let layout = ring_of(3, 3, 8);
        save_layout(&*vault, &layout).unwrap();
        assert_eq!(peek(&*vault).unwrap().0, Memory::Member(Kind::Store));
        save_departure(&*vault, &layout).unwrap();
        assert_eq!(peek(&*vault).unwrap().0, Memory::Left(Kind::Store));
        let again = NodeState::open(vault).unwrap();
        assert_ne!(again.id, first.id);
        assert!(again.layout.is_none() && again.left.is_some());
    }

    #[test]
    fn data_of_a_ring_with_a_newer_protocol_is_refused_and_not_changed() {
        let vault = Arc::new(MemoryVault::new());
        let mut ring = ring_of(2, 2, 8);
        NodeState::open(vault.clone()).unwrap();
        let newest = Protocols::OWN.newest + 1;
        for (speaks, opens) in [([newest - 1, newest], true), ([newest, newest], false)] {
            for (member, newest) in ring.members.iter_mut().zip(speaks) {
                member.protocols = Protocols { oldest: 0, newest };
            }
            save_layout(&*vault, &ring).unwrap();
            let before = vault.load(IDENTITY).unwrap();
            let opened = NodeState::open(vault.clone());
            assert_eq!(matches!(opened, Err(LocationError::OtherVersion(_))), !opens, "{opened:?}");
            assert_eq!(vault.load(IDENTITY).unwrap() == before, !opens);
        }
    }
}
