"""The servers and clients that the benchmarks `killed` and `overload` share."""
