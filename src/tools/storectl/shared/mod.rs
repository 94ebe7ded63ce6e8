//! What several commands need.

pub(crate) mod child;
pub(crate) mod keyboard;
pub(crate) mod node_name;
pub(crate) mod progress;
pub(crate) mod target;
