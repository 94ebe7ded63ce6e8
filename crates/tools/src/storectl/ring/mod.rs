//! The ring itself: its state, its nodes, and whether their data agrees.

mod collections;
pub(crate) mod compare;
pub(crate) mod demo;
pub(crate) mod doctor;
pub(crate) mod layout;
pub(crate) mod remove;
pub(crate) mod replicas;
pub(crate) mod scrub;
pub(crate) mod status;
pub(crate) mod stop;
pub(crate) mod top;
pub(crate) mod traffic;
pub(crate) mod upgrade;
pub(crate) mod watch;
