//! Tells a node which folders of former nodes take space on its disk, so that it can name them when it lacks room.

use crate::location::state::{backup, installed, removed_from, whose};
use crate::location::{FormerData, Location};
use crate::storage::data_dir::DataDir;
use std::path::Path;
use std::time::Duration;

/// How often the server looks whether an operator has deleted such a folder.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The data that was set aside in this directory.
pub(super) fn find(directory: &DataDir) -> Vec<FormerData> {
    let of = |path: &Path| {
        let vault = DataDir::facts(path).ok()??;
        let last = removed_from(&vault).ok().flatten().or_else(|| installed(&vault).ok().flatten());
        let (id, last) =
            whose(&vault).zip(last).or_else(|| backup::load(&vault).map(|(id, last)| (id, last.into())))?;
        // The layout from which a node learns of its removal doesn't say whether that removal was the forced one.
        (last.is_member(id) || last.former.is_empty()).then_some((id, last.ring))
    };
    directory.former_data().into_iter().map(|path| FormerData { of: of(&path), path }).collect()
}

/// Keeps the node informed of those of these folders that still exist.
pub(super) async fn follow(location: &Location, mut folders: Vec<FormerData>) -> ! {
    loop {
        location.set_former_data(&folders);
        if folders.is_empty() {
            std::future::pending::<!>().await;
        }
        tokio::time::sleep(LOOK_EVERY).await;
        let left = move || folders.into_iter().filter(|folder| folder.path.exists()).collect();
        folders = tokio::task::spawn_blocking(left).await.unwrap_or_default();
    }
}

/// Logs these folders, for a node that can't run because its disk is full.
pub(super) fn name(folders: &[FormerData]) {
    for folder in folders {
        tracing::error!(target: "thrifty::news", "the disk is full: {}", folder.advice(None));
    }
}
