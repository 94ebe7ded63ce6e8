//! Many keys at once, in files.

pub(crate) mod backup;
mod batch;
mod collections;
pub(crate) mod export;
pub(crate) mod import;
mod line;
mod lost;
mod note;
mod private;
mod restores;
mod snapshots;
