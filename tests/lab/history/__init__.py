"""What the history of a large company costs. `scripts/bench history` runs these experiments."""
