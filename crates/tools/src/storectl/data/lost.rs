//! The keys that an export or a backup could not read, because their values are lost.

use crate::cli::{Exit, Failure, notice};
use crate::storectl::TOOL;
use thrifty_wire::text::{counted, escape};

/// Names a key whose value is lost. `instead` says what was saved for it.
pub(super) fn report(key: &[u8], instead: &str) {
    notice(TOOL, &format!("the value of \"{}\" is lost: {instead}", escape(key)));
}

/// Fails if any values are lost, so that a script notices it.
pub(super) fn check(lost: u64, done: &str) -> Result<(), Failure> {
    if lost == 0 {
        return Ok(());
    }
    let message = format!(
        "{done} all keys but {}: damaged on a disk, and no owner that is up has a good copy. Start all owners, or put \
         the keys again, or delete them",
        counted(lost, "lost value")
    );
    Err(Failure::new(Exit::Conflict, message))
}
