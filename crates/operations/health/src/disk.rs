//! The health check of the local disk. It reports failed writes, lack of space, files that another
//! program has deleted, and a cache so small that it evicts new entries.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bbb_disk::{Disk, DiskProblem, DiskStats};
use bbb_flags::format_duration;
use bbb_platform::decimal::format_bytes;
use tokio::time::{Instant, sleep};

use super::{NodeHealth, kinds};

const SAMPLE_EVERY: Duration = Duration::from_secs(1);

/// Builds read their outputs minutes after they write them. A cache that evicts sooner than this
/// fails builds.
const MIN_RETENTION: Duration = Duration::from_mins(15);

/// Reports on `disk` until the future is dropped. Early eviction is reported only without a bucket,
/// because with one it loses nothing.
pub(super) async fn watch(disk: Arc<Disk>, has_bucket: bool, health: NodeHealth) {
    let mut retention = RetentionCheck::default();
    loop {
        let sampled = Arc::clone(&disk);
        let sample = move || (sampled.findings(), sampled.stats());
        if let Ok((found, stats)) = bbb_sync::spawn_blocking(sample).await {
            // Set the current problems before clearing the others, so that the node is not briefly
            // `ok` when one replaces another.
            for problem in found.keys().chain(&DiskProblem::ALL) {
                if let Some(kind) = kinds::by_id(problem.id()) {
                    health.report(kind, found.get(problem).cloned());
                }
            }
            if !has_bucket {
                health.report(&kinds::CACHE_TOO_SMALL, retention.problem(Instant::now(), &stats));
            }
        }
        sleep(SAMPLE_EVERY).await;
    }
}

/// Reports while `disk` hangs. This is apart from [`watch`], whose samples can hang too.
pub(super) async fn watch_for_hangs(disk: Arc<Disk>, health: NodeHealth) {
    disk.watch_for_hangs(|cause| health.report(&kinds::DISK_HANGS, cause)).await;
}

/// Finds out whether the store evicts entries within [`MIN_RETENTION`] of their write. It has done
/// so if, since some moment within that time, it has evicted more than it held at that moment.
#[derive(Default)]
struct RetentionCheck {
    /// For each sample, the value of `evicted_bytes` at which all that the store held then is gone.
    turnover_marks: VecDeque<(Instant, u64)>,
}

impl RetentionCheck {
    fn problem(&mut self, now: Instant, stats: &DiskStats) -> Option<String> {
        while self.turnover_marks.front().is_some_and(|(at, _)| now - *at > MIN_RETENTION) {
            self.turnover_marks.pop_front();
        }
        // Until the scan at startup ends, the store does not know how much it holds.
        if stats.is_complete {
            self.turnover_marks.push_back((now, stats.evicted_bytes + stats.taken_bytes));
        }
        self.turnover_marks.iter().any(|(_, mark)| stats.evicted_bytes > *mark).then(|| {
            format!(
                "the cache has evicted entries less than {} after they were written; --cache_size is {}",
                format_duration(MIN_RETENTION),
                format_bytes(stats.limit_bytes)
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn stats(taken_bytes: u64, evicted_bytes: u64) -> DiskStats {
        let limit_bytes = 10 * GIB;
        DiskStats {
            taken_bytes,
            evicted_bytes,
            limit_bytes,
            is_complete: true,
            ..DiskStats::default()
        }
    }

    #[test]
    fn only_a_disk_that_cannot_take_writes_leaves_the_service() {
        let is_ready = DiskProblem::ALL.map(|it| kinds::by_id(it.id()).unwrap().state.is_ready());
        assert_eq!(is_ready, [false, false, true, true]);
    }

    /// For each minute, whether the cache counts as too small.
    fn verdicts(minutes: impl Iterator<Item = DiskStats>) -> Vec<bool> {
        let start = Instant::now();
        let mut retention = RetentionCheck::default();
        let times = (0..).map(|minute| start + Duration::from_mins(minute));
        times.zip(minutes).map(|(now, stats)| retention.problem(now, &stats).is_some()).collect()
    }

    #[test]
    fn a_full_cache_that_turns_over_slowly_or_shrinks_is_large_enough() {
        let slow = (0..120).map(|minute| stats(10 * GIB, minute * GIB / 2));
        assert!(!verdicts(slow).contains(&true));
        let shrinking = (0..10).map(|minute| stats((100 - 10 * minute) * GIB, 10 * minute * GIB));
        assert!(!verdicts(shrinking).contains(&true));
    }

    #[test]
    fn a_cache_that_turns_over_in_minutes_is_too_small_until_it_calms_down() {
        let burst = (0..30).map(|minute: u64| stats(10 * GIB, minute.min(5) * 3 * GIB));
        let verdicts = verdicts(burst);
        let minutes: Vec<_> = (0..30).filter(|minute| verdicts[*minute]).collect();
        // By minute 4, 12 GiB are evicted, more than the 10 held at minute 0. The total of 15 also
        // exceeds the 3 + 10 of minute 1, whose sample counts until minute 16, but not the 6 + 10
        // of minute 2.
        assert_eq!(minutes, Vec::from_iter(4..=16));
    }
}
