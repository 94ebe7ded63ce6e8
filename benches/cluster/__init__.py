"""The servers, clients and networks that the benchmarks share."""
