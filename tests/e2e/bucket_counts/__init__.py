"""Counts requests and bytes, on small versions of the experiments of `scripts/bench bucket`. Nothing is timed."""
