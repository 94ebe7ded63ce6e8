"""Counts the instructions of a ring for each request."""
