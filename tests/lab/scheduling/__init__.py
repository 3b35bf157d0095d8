"""How well the scheduler orders and places actions. `scripts/bench scheduling` runs these experiments."""
