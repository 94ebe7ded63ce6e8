//! What thrifty reports about a ring. A node's HTTP API, web page and log share this with `storectl`, so that they all
//! say the same.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod activity;
pub mod doctor;
pub mod json;
pub mod words;
