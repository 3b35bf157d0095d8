//! Questions about weeks of builds: trends, tests, cache, cost, capacity.
//!
//! Each module has a function `report` that reads the index and returns the JSON form of a page.
//! Reports block, read no clock, and are explained in `docs/analytics.md`.

mod builds;
mod error;
mod period;
mod price;
#[cfg(test)]
mod tests;
mod top;

pub mod cache;
pub mod capacity;
pub mod cost;
pub mod failed_test;
pub mod flaky;
pub mod savings;
pub mod slowdown;
pub mod summary;
pub mod test_history;
pub mod times;

pub use builds::{Dimension, Selection, Waits};
pub use error::InvalidInput;
pub use period::{Day, Period};
pub use price::{Prices, Resources};
