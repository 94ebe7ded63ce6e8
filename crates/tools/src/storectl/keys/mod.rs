//! Commands for keys. `get` and `put` are those of `storeget` and `storeput`, in [`cli::value`](crate::cli::value).

pub(crate) mod change;
mod del_prefix;
pub(crate) mod lock;
pub(crate) mod locks;
pub(crate) mod ls;
pub(crate) mod transact;
pub(crate) mod watch;
