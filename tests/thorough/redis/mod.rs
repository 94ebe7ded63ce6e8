//! Compares a ring with Redis itself.

mod compared;
mod generated;
