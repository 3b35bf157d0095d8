//! Reports about weeks of builds, for the analytics pages of `bbb-web`: build times, tests, cache,
//! cost and capacity.
//!
//! Most public modules have a function `report` that returns the JSON form of a page. It reads the
//! row index, mostly its daily sums (`bbb_row_index::rollup`). Reports block, read no clock and
//! know no HTML. The manual's page on analytics explains their methods.

mod arithmetic;
mod builds;
mod error;
mod period;
mod price;
mod ranking;
#[cfg(test)]
mod tests;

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

pub use builds::{BuildSelection, Dimension, WallTimeSplit};
pub use error::InvalidInput;
pub use period::{Day, Period};
pub use price::{Prices, Resources};
