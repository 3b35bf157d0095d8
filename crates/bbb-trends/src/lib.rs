//! Questions about weeks of builds: trends, tests, cache, cost, capacity.
