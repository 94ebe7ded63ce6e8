//! Compares a ring with Redis itself, and puts its clients under load.

mod compared;
mod generated;
mod libraries;
mod under_load;
