//! Findings about the disk: failed writes, a lack of space even while nothing is written, eviction of new entries, and deletions.

use std::{collections::VecDeque, path::Path, sync::Arc, time::Duration};

use bbb_disk::{Disk, DiskHealth, DiskStats};
use rustix::fs::StatVfsMountFlags;
use tokio::time::{Instant, sleep};

use super::{NodeHealth, kinds};
use crate::flags::{format_bytes, format_duration};

const SAMPLE_EVERY: Duration = Duration::from_secs(1);

/// With fewer free bytes, writes succeed only if the store evicts.
const EXHAUSTED_BYTES: u64 = 1 << 20;
/// A file system is full if even an empty store would leave fewer bytes free.
const USABLE_BYTES: u64 = 16 << 20;
/// A file system is nearly full below this share of `--cache_size`, or below [`MAX_MARGIN_BYTES`] if that is less.
const MARGIN_SHARE: u64 = 50;
const MAX_MARGIN_BYTES: u64 = 1 << 30;

/// Builds read their outputs minutes after they write them. A cache that evicts sooner than this fails builds.
const MIN_RETENTION: Duration = Duration::from_mins(15);

/// Reports on `disk` until it is dropped. In front of a bucket, early eviction loses nothing.
pub(super) async fn watch(disk: Arc<Disk>, has_bucket: bool, health: NodeHealth) {
    let mut retention = RetentionCheck::default();
    loop {
        let sampled = Arc::clone(&disk);
        let sample = move || (sampled.health(), FreeSpace::of(sampled.dir()), sampled.stats());
        if let Ok((state, space, stats)) = bbb_sync::spawn_blocking(sample).await {
            let found = problem(state, space, &stats, disk.dir());
            // The new finding comes first, so that the node is not `ok` between two of them.
            if let Some((kind, cause)) = &found {
                health.report(kind, Some(cause.clone()));
            }
            for kind in [&kinds::DISK_FAILING, &kinds::DISK_FULL, &kinds::DISK_NEARLY_FULL] {
                if found.as_ref().is_none_or(|(found, _)| *found != kind) {
                    health.report(kind, None);
                }
            }
            if !has_bucket {
                health.report(&kinds::CACHE_TOO_SMALL, retention.problem(Instant::now(), &stats));
            }
        }
        let deletion = disk.recent_deletion().map(|entries| {
            let folder = disk.dir().display();
            format!("files or folders of {folder} were deleted; cache entries lost: {entries}")
        });
        health.report(&kinds::FILES_DELETED, deletion);
        sleep(SAMPLE_EVERY).await;
    }
}

/// What `statvfs` says.
#[derive(Clone, Copy)]
struct FreeSpace {
    /// Zero if the file system has run out of inodes.
    free_bytes: u64,
    is_read_only: bool,
}

impl FreeSpace {
    /// `None` if the file system does not answer, or reports no sizes.
    fn of(folder: &Path) -> Option<Self> {
        let stat = rustix::fs::statvfs(folder).ok().filter(|stat| stat.f_blocks > 0)?;
        let has_inodes = stat.f_files == 0 || stat.f_favail > 0;
        Some(Self {
            free_bytes: if has_inodes { stat.f_bavail.saturating_mul(stat.f_frsize) } else { 0 },
            is_read_only: stat.f_flag.contains(StatVfsMountFlags::RDONLY),
        })
    }
}

/// A store that can evict still takes writes on a file system without free space. It must stay in service, because
/// a `--cache_size` that is too large fills the disks of all nodes alike.
fn problem(
    state: DiskHealth,
    space: Option<FreeSpace>,
    stats: &DiskStats,
    folder: &Path,
) -> Option<(&'static kinds::FindingKind, String)> {
    let FreeSpace { free_bytes, is_read_only } = match state {
        DiskHealth::Failing(cause) => return Some((&kinds::DISK_FAILING, cause)),
        DiskHealth::Full(cause) => return Some((&kinds::DISK_FULL, cause)),
        DiskHealth::Healthy => space?,
    };
    let file_system = format!("the file system of {}", folder.display());
    if is_read_only {
        return Some((&kinds::DISK_FAILING, format!("{file_system} has become read-only")));
    }
    let free = format_bytes(free_bytes);
    if free_bytes < EXHAUSTED_BYTES && stats.is_complete && stats.taken_bytes < USABLE_BYTES {
        let cause = format!("{file_system} has {free} free, and the cache has too little to evict");
        return Some((&kinds::DISK_FULL, cause));
    }
    let margin_bytes = (stats.limit_bytes / MARGIN_SHARE).clamp(EXHAUSTED_BYTES, MAX_MARGIN_BYTES);
    (free_bytes < margin_bytes).then(|| {
        (
            &kinds::DISK_NEARLY_FULL,
            format!("{file_system} has {free} free, so large outputs can fail"),
        )
    })
}

/// Finds out whether the store evicts entries within [`MIN_RETENTION`] of their write. It has done so if, since some
/// moment within that time, it has evicted more than it held at that moment.
#[derive(Default)]
struct RetentionCheck {
    /// For each sample, the value of `evicted_bytes` at which all that the store held then is gone.
    marks: VecDeque<(Instant, u64)>,
}

impl RetentionCheck {
    fn problem(&mut self, now: Instant, stats: &DiskStats) -> Option<String> {
        while self.marks.front().is_some_and(|(at, _)| now - *at > MIN_RETENTION) {
            self.marks.pop_front();
        }
        // Until the scan at startup ends, the store does not know how much it holds.
        if stats.is_complete {
            self.marks.push_back((now, stats.evicted_bytes + stats.taken_bytes));
        }
        self.marks.iter().any(|(_, mark)| stats.evicted_bytes > *mark).then(|| {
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
        let found = |free_bytes, is_read_only, taken_bytes| {
            let space = Some(FreeSpace { free_bytes, is_read_only });
            let found =
                problem(DiskHealth::Healthy, space, &stats(taken_bytes, 0), Path::new("/c"));
            found.map(|(kind, _)| (kind.id, kind.state.is_ready()))
        };
        assert_eq!(found(GIB, false, 0), None);
        assert_eq!(found(100 << 20, false, 0), Some(("disk_nearly_full", true)));
        assert_eq!(found(0, false, GIB), Some(("disk_nearly_full", true)));
        assert_eq!(found(0, false, 4096), Some(("disk_full", false)));
        assert_eq!(found(GIB, true, GIB), Some(("disk_failing", false)));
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
        // By minute 4, 12 GiB are evicted, more than the 10 held at minute 0. The total of 15 also exceeds the 3 + 10
        // of minute 1, whose sample counts until minute 16, but not the 6 + 10 of minute 2.
        assert_eq!(minutes, Vec::from_iter(4..=16));
    }
}
