//! The Prometheus metrics of the caches. Their only labels are the names of tools and constants.

use std::time::Duration;

use bbb_metrics::{Counters, Histograms, REQUEST_SECONDS, Scrape, counters, histograms};

use crate::{tools::TOOLS, usage::UsageCounts};

const UNAVAILABLE: &str = "unavailable";

#[derive(Debug)]
pub(crate) struct Metrics {
    requests: Counters,
    bytes: Counters,
    seconds: Histograms,
}

impl Metrics {
    pub(crate) fn new() -> Self {
        let metrics = Self {
            requests: counters(
                "bbb_tool_cache_requests_total",
                "Lookups and uploads in the HTTP caches of build tools, by how they ended.",
                &["tool", "result"],
            ),
            bytes: counters(
                "bbb_tool_cache_bytes_total",
                "Size of the content that build tools read and wrote.",
                &["tool", "op"],
            ),
            seconds: histograms(
                "bbb_tool_cache_request_seconds",
                "Duration of the HTTP requests of build tools, to the start of the response.",
                &["tool"],
                &REQUEST_SECONDS,
            ),
        };
        // `rate()` misses the first increase of a series that did not exist before.
        for tool in TOOLS {
            metrics.count(tool.name, UsageCounts::default());
            metrics.requests.with_label_values(&[tool.name, UNAVAILABLE]);
            metrics.seconds.with_label_values(&[tool.name]);
        }
        metrics
    }

    pub(crate) fn count(&self, tool: &str, counts: UsageCounts) {
        for (family, label, count) in [
            (&self.requests, "hit", counts.hits),
            (&self.requests, "miss", counts.misses),
            (&self.requests, "stored", counts.uploads),
            (&self.requests, "refused", counts.refused),
            (&self.bytes, "get", counts.read_bytes),
            (&self.bytes, "put", counts.written_bytes),
        ] {
            family.with_label_values(&[tool, label]).inc_by(count);
        }
    }

    /// Counts a request that met a fault, whatever status its client got.
    pub(crate) fn count_unavailable(&self, tool: &str) {
        self.requests.with_label_values(&[tool, UNAVAILABLE]).inc();
    }

    pub(crate) fn observe(&self, tool: &str, took: Duration) {
        self.seconds.with_label_values(&[tool]).observe(took.as_secs_f64());
    }

    pub(crate) fn add_to(&self, scrape: &mut Scrape) {
        scrape.add(&self.requests);
        scrape.add(&self.bytes);
        scrape.add(&self.seconds);
    }
}
