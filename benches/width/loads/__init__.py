"""The loads, with a module for each kind of load generator."""
