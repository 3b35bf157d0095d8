//! Concurrency building blocks: budgets, single flight, backoff, circuit breakers, throttles.
