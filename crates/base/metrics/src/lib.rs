//! Prometheus metrics, on top of the `prometheus` crate.
//!
//! There is no global registry. A component owns its [`Counters`] and [`Histograms`], or keeps
//! plain statistics, and adds them to a [`Scrape`] when one is requested. Label values that clients
//! choose must pass a [`SeriesLimit`]. The crate does not know what is counted.

#![expect(
    clippy::expect_used,
    reason = "the library rejects only malformed names and bounds, which are constants that every scrape exercises"
)]

mod limit;
mod scrape;

pub use limit::SeriesLimit;
use prometheus::{HistogramOpts, Opts};
pub use prometheus::{HistogramVec as Histograms, IntCounterVec as Counters};
pub use scrape::Scrape;

/// The bucket bounds of request latency histograms, in seconds.
pub const REQUEST_SECONDS: [f64; 10] =
    [0.001, 0.005, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0, 60.0, 600.0];

/// A family of counters with these label names.
pub fn counters(name: &'static str, help: &'static str, labels: &[&'static str]) -> Counters {
    Counters::new(Opts::new(name, help), labels).expect("the names are valid")
}

/// A family of histograms with these label names and ascending upper bounds.
pub fn histograms(
    name: &'static str,
    help: &'static str,
    labels: &[&'static str],
    bounds: &[f64],
) -> Histograms {
    let options = HistogramOpts::new(name, help).buckets(bounds.to_vec());
    Histograms::new(options, labels).expect("the names are valid")
}
