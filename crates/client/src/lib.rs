//! What programs need to use a ring of thrifty. The crate `thrifty` exports [`client`] and [`cache`].

#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod cache;
pub mod client;
#[cfg(feature = "location")]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
#[doc(hidden)]
pub mod lan;
