//! The commands for certificates and users, which decide what a client may do.

mod files;
pub(crate) mod tls;
pub(crate) mod tls_status;
pub(crate) mod user;
