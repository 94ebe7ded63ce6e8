//! The vault, and the state that a node keeps in it.

use crate::disk::Luck;
use crate::mount::Mount;
use crate::{Failure, Run, layout, must};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use thrifty::core::ring::ballot::{Ballot, Vote};
use thrifty::core::ring::layout::Layout;
use thrifty::core::ring::node::NodeId;
use thrifty::location::state::{NodeState, save_clock, save_layout, save_vote};
use thrifty::storage::data_dir::DataDir;
use thrifty::storage::vault::{DirVault, Vault};

/// After every power cut, each blob is complete and has the old or the new contents. Once `save` has returned, it has
/// the new ones. Consecutive seeds cut at consecutive points.
pub(crate) fn vault(mount: &Mount, seed: u64) -> Result<Run, Failure> {
    saves(mount, seed, false)
}

/// The same on a disk that another program fills after the first save. No save may fail because of that.
pub(crate) fn vault_on_a_full_disk(mount: &Mount, seed: u64) -> Result<Run, Failure> {
    saves(mount, seed, true)
}

fn saves(mount: &Mount, seed: u64, full: bool) -> Result<Run, Failure> {
    let mut rng = StdRng::seed_from_u64(seed);
    mount.clear();
    mount.stop_after(1 + seed % 64);
    let folder = mount.path().join("vault");
    let mut sure: BTreeMap<&str, Option<Vec<u8>>> = [("a", None), ("b-2", None)].into();
    let mut unsure = None;
    if let Ok(vault) = DirVault::open(&folder) {
        while !mount.stopped() {
            let name = *["a", "b-2"].get(rng.random_range(0..2)).ok_or("two names")?;
            let len = rng.random_range(0..20_000);
            let blob = rng.random_bool(0.8).then(|| vec![rng.random::<u8>(); len]);
            let done = match &blob {
                Some(blob) => vault.save(name, blob),
                None => vault.remove(name),
            };
            match done {
                Ok(()) => _ = sure.insert(name, blob),
                Err(_) if mount.stopped() => unsure = Some((name, blob)),
                Err(error) => return Err(format!("an error while the disk was working: {error}")),
            }
            if full && sure.values().any(Option::is_some) {
                mount.fill();
            }
        }
    }
    mount.cut(Luck::any(&mut rng), &mut rng);
    let vault = must("opening the vault again", DirVault::open(&folder))?;
    for (name, sure) in sure {
        let found = must("loading", vault.load(name))?;
        let new = unsure.as_ref().filter(|(unsure, _)| *unsure == name);
        if found != sure && new.is_none_or(|(_, new)| found != *new) {
            let len = |blob: &Option<Vec<u8>>| blob.as_ref().map(Vec::len);
            return Err(format!("{name}: {:?} bytes found, {:?} saved", len(&found), len(&sure)));
        }
    }
    Ok(Run::Whole)
}

/// A process may end between a change and the sync of the folder. What the next process loads must still be there after
/// a power cut.
pub(crate) fn vault_after_a_restart(mount: &Mount, seed: u64) -> Result<Run, Failure> {
    let mut rng = StdRng::seed_from_u64(seed);
    mount.clear();
    let open = || must("opening the vault", DirVault::open(mount.path().join("vault")));
    let vault = open()?;
    must("saving", vault.save("a", b"old"))?;
    mount.stop_after(1 + seed / 3 % 8);
    let _may_fail = if seed.is_multiple_of(3) { vault.save("a", b"new") } else { vault.remove("a") };
    mount.end_process(&mut rng);
    let shown = if seed % 3 == 2 {
        // The same process tries again.
        must("removing again", vault.remove("a")).map(|()| None)?
    } else {
        must("loading", open()?.load("a"))?
    };
    mount.cut(Luck::Lost, &mut rng);
    match must("loading after the cut", open()?.load("a"))? {
        found if found == shown => Ok(Run::Whole),
        found => Err(format!("{shown:?} before the cut, {found:?} after it")),
    }
}

/// After any sequence of kills, failed syncs and power cuts, a node has the same id and a new generation. It still
/// knows its layout, its vote and its clock's mark.
pub(crate) fn node_state(mount: &Mount, seed: u64) -> Result<Run, Failure> {
    let mut rng = StdRng::seed_from_u64(seed);
    mount.clear();
    let first = layout();
    // The last known value of each fact, and the other possible ones.
    let (mut id, mut generations) = (None, BTreeSet::new());
    let mut epochs = BTreeSet::from([0]);
    let mut votes = BTreeSet::from([(0, 0)]);
    let mut mark = 0;
    for _life in 0..6 {
        mount.stop_after(rng.random_range(1..60));
        let mut lived = || -> Result<(), Failure> {
            let Ok(dir) = DataDir::open(mount.path().join("data/ring/node")) else { return stopped(mount) };
            let vault: Arc<dyn Vault> = Arc::new(dir.vault());
            let state = match NodeState::open(vault.clone()) {
                Ok(state) => state,
                Err(_) if mount.stopped() => return Ok(()),
                Err(error) => return Err(format!("opening the node's state: {error}")),
            };
            let found = state.layout.as_ref().map_or(0, |layout| layout.epoch);
            if !epochs.contains(&found) {
                return Err(format!("epoch {found} found, one of {epochs:?} saved"));
            }
            epochs = [found].into();
            if found > 0 {
                if id.is_some_and(|id| id != state.id) {
                    return Err("it restarted with another id".into());
                }
                if !generations.insert(state.generation) {
                    return Err(format!("it lives in generation {} again", state.generation));
                }
                id = Some(state.id);
                let vote = (found + 1, state.vote.promised.round);
                if !votes.iter().any(|(target, round)| (*target, *round) == vote)
                    && (vote.1 != 0 || votes.iter().all(|(target, _)| *target == vote.0))
                {
                    return Err(format!("vote {vote:?} found, one of {votes:?} saved"));
                }
                votes = [vote].into();
            } else {
                // Without a layout, the node gets a new id at each start.
                (id, generations) = (Some(state.id), [state.generation].into());
            }
            if state.clock_mark < mark {
                return Err(format!("clock mark {} found, {mark} saved", state.clock_mark));
            }
            mark = state.clock_mark;
            let mut installed = state.layout.as_deref().cloned();
            for _ in 0..rng.random_range(0..8) {
                let saved = match rng.random_range(0..3) {
                    0 => {
                        let next = match &installed {
                            Some(layout) => Layout { epoch: layout.epoch + 1, ..layout.clone() },
                            None => first.clone(),
                        };
                        let saved = save_layout(&*vault, &next);
                        remember(&mut epochs, next.epoch, saved.is_ok());
                        installed = Some(next);
                        saved
                    }
                    1 => {
                        let target = installed.as_ref().map_or(0, |layout| layout.epoch) + 1;
                        let round = rng.random_range(1..1000);
                        let promised = Ballot::new(round, NodeId(1));
                        let saved = save_vote(&*vault, target, &Vote { promised, accepted: None });
                        remember(&mut votes, (target, round), saved.is_ok());
                        saved
                    }
                    _ => {
                        let next = mark + rng.random_range(1..1000);
                        let saved = save_clock(&*vault, next);
                        if saved.is_ok() {
                            mark = next;
                        }
                        saved
                    }
                };
                if saved.is_err() {
                    return stopped(mount);
                }
            }
            Ok(())
        };
        lived()?;
        if rng.random() {
            mount.cut(Luck::any(&mut rng), &mut rng);
        } else {
            mount.end_process(&mut rng);
        }
    }
    Ok(Run::Whole)
}

/// Adds a value that may be found from now on. If it is durable, it is the only possible one.
fn remember<T: Ord>(known: &mut BTreeSet<T>, new: T, durable: bool) {
    if durable {
        known.clear();
    }
    known.insert(new);
}

/// Returns an error unless the disk has stopped. Operations may only fail then.
fn stopped(mount: &Mount) -> Result<(), Failure> {
    if mount.stopped() { Ok(()) } else { Err("an error while the disk was working".into()) }
}
