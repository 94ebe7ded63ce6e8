//! Connections of clients of Redis: how they begin and end, and their limits.
