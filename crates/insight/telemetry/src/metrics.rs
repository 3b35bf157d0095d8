//! Prometheus metrics of actions by outcome, pool and client. The node's `/metrics` and status read
//! them.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use bbb_metrics::{Counters, Histograms, Scrape, SeriesLimit, counters, histograms};
use bbb_rows::{ActionRow, Outcome};

use crate::{Client, outcome_label};

/// This gRPC status, on an action without any attempt, means that no worker matches it.
const FAILED_PRECONDITION: u64 = 9;
const MAX_POOLS: usize = 50;
const MAX_CLIENTS: usize = 100;
const PHASE_SECONDS: [f64; 10] = [0.01, 0.05, 0.25, 1.0, 2.5, 10.0, 30.0, 120.0, 600.0, 3600.0];

/// The metrics of the actions that this node accepted.
#[derive(Debug)]
pub struct ActionMetrics {
    pools: SeriesLimit,
    clients: SeriesLimit,
    by_outcome: Counters,
    by_client: Counters,
    phases: Histograms,
    hits: AtomicU64,
    failed_lookups: AtomicU64,
    uncached: AtomicU64,
    refusals: AtomicU64,
    saved_us: AtomicU64,
}

impl Default for ActionMetrics {
    fn default() -> Self {
        Self {
            pools: SeriesLimit::new(MAX_POOLS),
            clients: SeriesLimit::new(MAX_CLIENTS),
            by_outcome: counters(
                "bbb_actions_total",
                "Actions and calls by how they ended. Cache hits and uploaded results have no pool.",
                &["pool", "outcome"],
            ),
            by_client: counters(
                "bbb_client_actions_total",
                "Actions by build tool, instance name and common name of the client certificate.",
                &["tool", "instance_name", "certificate"],
            ),
            phases: histograms(
                "bbb_action_phase_seconds",
                "Time of executed actions in the phases queue, fetch, run and upload.",
                &["pool", "phase"],
                &PHASE_SECONDS,
            ),
            hits: AtomicU64::new(0),
            failed_lookups: AtomicU64::new(0),
            uncached: AtomicU64::new(0),
            refusals: AtomicU64::new(0),
            saved_us: AtomicU64::new(0),
        }
    }
}

impl ActionMetrics {
    /// How many requests the action cache has answered.
    pub fn hits(&self) -> u64 {
        self.hits.load(Relaxed)
    }

    /// How many actions were not cached. Some clients look an action up before they execute it, and
    /// some do not.
    pub fn misses(&self) -> u64 {
        bbb_rows::misses(self.failed_lookups.load(Relaxed), self.uncached.load(Relaxed))
    }

    /// How many actions failed because no worker matched them.
    pub fn refusals(&self) -> u64 {
        self.refusals.load(Relaxed)
    }

    /// Adds all metrics but hits and misses, which share a family with those of blobs.
    pub fn add_to(&self, scrape: &mut Scrape) {
        // `rate()` misses the first increase of a series that did not exist before, so the series
        // of failures are created at 0.
        for outcome in ["failed", "timed_out", "error"] {
            self.by_outcome.with_label_values(&["", outcome]);
        }
        scrape.add(&self.by_outcome);
        scrape.add(&self.by_client);
        scrape.add(&self.phases);
        scrape.counter(
            "bbb_cache_saved_seconds_total",
            "Run time of the actions whose results were reused.",
            Duration::from_micros(self.saved_us.load(Relaxed)).as_secs_f64(),
        );
    }

    pub(crate) fn count(&self, row: &ActionRow, client: &Client) {
        if row.outcome == Outcome::Miss {
            self.failed_lookups.fetch_add(1, Relaxed);
            return;
        }
        let [pool] = self.pools.admit([&row.pool]);
        self.by_outcome.with_label_values(&[pool, outcome_label(row)]).inc();
        let certificate = client.certificate_name.as_deref().unwrap_or_default();
        let client = self.clients.admit([&row.tool, &row.instance, certificate]);
        self.by_client.with_label_values(&client).inc();
        self.saved_us.fetch_add(row.saved_us, Relaxed);
        if row.outcome == Outcome::Executed
            && row.status == FAILED_PRECONDITION
            && row.attempts == 0
        {
            self.refusals.fetch_add(1, Relaxed);
        }
        if row.is_call() {
            return;
        }
        let count = if row.outcome.ran() { &self.uncached } else { &self.hits };
        count.fetch_add(1, Relaxed);
        if row.outcome == Outcome::Executed && row.exit_code.is_some() {
            self.observe_phases(pool, row);
        }
    }

    fn observe_phases(&self, pool: &str, row: &ActionRow) {
        for (phase, us) in [
            ("queue", row.queue_us),
            ("fetch", row.fetch_us),
            ("run", row.exec_us),
            ("upload", row.upload_us),
        ] {
            let seconds = Duration::from_micros(us).as_secs_f64();
            self.phases.with_label_values(&[pool, phase]).observe(seconds);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn executed(pool: &str, exec_us: u64) -> ActionRow {
        ActionRow {
            outcome: Outcome::Executed,
            exit_code: Some(0),
            pool: pool.to_owned(),
            exec_us,
            ..ActionRow::default()
        }
    }

    #[test]
    fn series_stay_bounded_whatever_clients_send() {
        let metrics = ActionMetrics::default();
        let series_after = |numbers: std::ops::Range<u32>| {
            for name in numbers.map(|number| number.to_string()) {
                let row = ActionRow {
                    tool: name.clone(),
                    instance: name.clone(),
                    action: name.clone(),
                    ..executed(&name, 1)
                };
                metrics.count(&row, &Client::default());
            }
            let mut scrape = Scrape::default();
            metrics.add_to(&mut scrape);
            scrape.to_string().lines().count()
        };
        assert_eq!(series_after(0..1_000), series_after(1_000..100_000));
        // All but the first `MAX_POOLS` of the 100,000 pools count as `other`.
        assert_eq!(metrics.by_outcome.with_label_values(&["other", "succeeded"]).get(), 99_950);
    }
}
