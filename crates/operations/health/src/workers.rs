//! The health check for actions that fail because the cluster has no worker, or none that matches
//! their platform. A cluster that is used only as a cache has no such finding.

use std::time::Duration;

use bbb_flags::format_duration;
use tokio::time::Instant;

/// How long a refused action counts, unless a worker joins.
const REFUSAL_COUNTS_FOR: Duration = Duration::from_mins(10);
/// The scheduler lets actions wait this long for a worker that restarts, so a shorter absence is
/// not reported.
const RESTART_WITHIN: Duration = Duration::from_secs(30);
/// After this long without workers and without refused actions, the cluster counts as a cache.
const LOSS_COUNTS_FOR: Duration = Duration::from_hours(1);

/// The cluster at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WorkerSample {
    /// The slots of all members and external workers that are not stopping.
    pub(super) slots: u64,
    /// How many actions this node has accepted that no worker matched.
    pub(super) refusals: u64,
    /// Whether another member reports such actions.
    pub(super) others_refuse: bool,
}

/// The causes of the two findings. `None` means that the finding does not apply.
#[derive(Debug)]
pub(super) struct WorkerFindings {
    pub(super) no_worker: Option<String>,
    pub(super) refused_actions: Option<String>,
}

/// Derives the findings from successive samples.
#[derive(Debug, Default)]
pub(super) struct WorkerCheck {
    /// Whether `--worker_wait` is set, so that having no worker is normal.
    starts_on_demand: bool,
    previous: WorkerSample,
    last_refusal: Option<Instant>,
    last_worker: Option<Instant>,
}

impl WorkerCheck {
    pub(super) fn new(starts_on_demand: bool) -> Self {
        Self { starts_on_demand, ..Self::default() }
    }

    pub(super) fn update(&mut self, now: Instant, sample: WorkerSample) -> WorkerFindings {
        let previous = std::mem::replace(&mut self.previous, sample);
        if sample.refusals > previous.refusals {
            self.last_refusal = Some(now);
        }
        if sample.slots > previous.slots {
            self.last_refusal = None;
        }
        if sample.slots > 0 {
            self.last_worker = Some(now);
        }
        let refuses = self.last_refusal.is_some_and(|at| now - at < REFUSAL_COUNTS_FOR);
        let recently = || format!("in the last {}", format_duration(REFUSAL_COUNTS_FOR));
        // `Some` only while the time without a worker is a problem.
        let absence = self.last_worker.map(|at| now - at).filter(|absence| {
            !self.starts_on_demand && (RESTART_WITHIN..LOSS_COUNTS_FOR).contains(absence)
        });
        let no_worker = if sample.slots == 0 && (refuses || sample.others_refuse) {
            Some(format!("no member has slots, and actions were refused {}", recently()))
        } else {
            absence.map(|_| "the last member with slots has gone".to_owned())
        };
        let refused_actions = refuses.then(|| {
            format!(
                "actions were refused {}; their clients' errors name the properties",
                recently()
            )
        });
        WorkerFindings { no_worker, refused_actions }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays steps of seconds, slots and refusals. Returns the most important finding after each.
    fn play<const N: usize>(on_demand: bool, steps: [(u64, u64, u64); N]) -> [&'static str; N] {
        let start = Instant::now();
        let mut workers = WorkerCheck::new(on_demand);
        steps.map(|(seconds, slots, refusals)| {
            let sample = WorkerSample { slots, refusals, others_refuse: false };
            match workers.update(start + Duration::from_secs(seconds), sample) {
                WorkerFindings { no_worker: Some(_), .. } => "no worker",
                WorkerFindings { refused_actions: Some(_), .. } => "refused",
                _ => "ok",
            }
        })
    }

    #[test]
    fn a_cache_is_healthy_except_for_a_while_after_it_refused_an_action() {
        let found = play(false, [(0, 0, 0), (100, 0, 0), (101, 0, 1), (702, 0, 1)]);
        assert_eq!(found, ["ok", "ok", "no worker", "ok"]);
    }

    #[test]
    fn the_loss_of_the_last_worker_counts_unless_it_restarts_or_starts_on_demand() {
        let steps = [(0, 4, 0), (20, 0, 0), (40, 0, 0), (50, 4, 0), (90, 0, 0), (4000, 0, 0)];
        assert_eq!(play(false, steps), ["ok", "ok", "no worker", "ok", "no worker", "ok"]);
        assert_eq!(play(true, steps), ["ok"; 6]);
    }

    #[test]
    fn refusals_beside_workers_count_until_another_worker_joins() {
        assert_eq!(play(false, [(0, 4, 0), (1, 4, 1), (2, 8, 1)]), ["ok", "refused", "ok"]);
    }
}
