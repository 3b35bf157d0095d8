"""A cache hit is a result that a worker of its pool would give today. Each worker has a `/usr` of its own."""
