//! A new node takes the place of one whose data is set aside.

use crate::disk::Luck;
use crate::mount::Mount;
use crate::{Failure, Run, must};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::fs::{self, File};
use std::path::Path;
use thrifty::storage::data_dir::DataDir;
use thrifty::storage::vault::Vault;

/// Setting data aside changes the disk less often than this.
const CHANGES: u64 = 60;

/// After kills and power cuts, the folder has all of the old node, or the new one with the old one set aside. Odd seeds
/// use the mount point itself. Consecutive ones stop at consecutive points.
pub(crate) fn start_over(mount: &Mount, seed: u64) -> Result<Run, Failure> {
    let mut rng = StdRng::seed_from_u64(seed);
    mount.clear();
    let path = if seed % 2 == 1 { mount.path().to_owned() } else { mount.path().join("node") };
    let mut dir = must("the first start", DataDir::open(&path))?;
    must("saving", dir.vault().save("id", b"old"))?;
    must("the engine", fs::create_dir(dir.engine_path()).and_then(|()| File::open(&path)?.sync_all()))?;
    mount.stop_after(1 + seed / 2 % CHANGES);
    let is_done = dir.start_over(|vault| vault.save("id", b"new")).is_ok();
    if !is_done && (!mount.stopped() || seed / 2 % CHANGES == CHANGES - 1) {
        return Err("it fails, although the disk works".into());
    }
    drop(dir);
    if rng.random() {
        mount.end_process(&mut rng);
        mount.stop_after(rng.random_range(1..20));
        let _may_fail = DataDir::open(&path).map(drop);
    }
    mount.cut(Luck::any(&mut rng), &mut rng);

    let dir = must("the next start", DataDir::open(&path))?;
    let content = |path: &Path| {
        let vault = must("a vault", DataDir::facts(path))?.ok_or("a vault is missing")?;
        let id = must("loading", vault.load("id"))?.ok_or("a vault is empty")?;
        Ok::<_, Failure>((String::from_utf8_lossy(&id).into_owned(), path.join("engine").exists()))
    };
    let all: Vec<_> =
        [path].iter().chain(&dir.former_data()).map(|it| content(it)).collect::<Result<_, _>>()?;
    let (old, new) = (("old".to_owned(), true), ("new".to_owned(), false));
    match all == [new, old.clone()] || !is_done && all == [old] {
        true => Ok(Run::Whole),
        false => Err(format!("the ids, and whether each has the engine: {all:?}")),
    }
}
