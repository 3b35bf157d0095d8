//! The policy of `monitor`, without I/O: when to measure the disk usage of running actions, which
//! costs CPU, and which action to kill when the disk is full.

use std::time::{Duration, Instant};

use crate::folder::free_space::{DiskSample, Shortfall};

use super::{
    MonitorId,
    measure::{BLOCK_BYTES, FolderUsage},
};

/// An action that ends sooner is not measured, unless the file system fills up meanwhile.
pub(crate) const MIN_AGE: Duration = Duration::from_secs(1);

/// The minimum pause between routine measurements.
const MIN_PAUSE: Duration = Duration::from_secs(1);

/// The pause as a multiple of the last measurement's duration. Limits measuring to 5% of a core.
const PAUSE_FACTOR: u32 = 20;

/// The same while the file system is filling up: 20% of a core.
const URGENT_PAUSE_FACTOR: u32 = 4;

/// The file system is filling up if 1/N of the free space, or of the store's limit, was used since
/// the last measurement.
const URGENT_SHARE: u64 = 8;

/// The measuring interval while usage appears unchanged. Some file systems report writes late.
const UNCHANGED: Duration = Duration::from_secs(30);

/// The work that is due after a sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MeasurementDue {
    Nothing,
    /// Measure the actions that have run at least this long.
    Measure(Duration),
}

/// The history that decides when to measure next.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MeasurementSchedule {
    /// The latest sample.
    last_sample: Option<DiskSample>,
    /// The sample that later ones are compared with, and whether actions were measured when it was
    /// taken.
    baseline: Option<(DiskSample, bool)>,
    /// When the last measurement ended, and how long it took.
    measured: Option<(Instant, Duration)>,
}

impl MeasurementSchedule {
    /// Records a sample and returns the bytes written since the previous one.
    pub(crate) fn sample(&mut self, disk: DiskSample) -> u64 {
        self.baseline.get_or_insert((disk, false));
        let before = self.last_sample.replace(disk);
        before.map_or(0, |before| disk.used_bytes.saturating_sub(before.used_bytes))
    }

    /// Decides whether to measure, given the age of the oldest action, the store's limit and the
    /// file system's shortfall.
    pub(crate) fn due(
        &self,
        now: Instant,
        oldest: Duration,
        limit_bytes: u64,
        shortfall: Shortfall,
    ) -> MeasurementDue {
        let (Some(disk), Some((baseline, is_measured))) = (self.last_sample, self.baseline) else {
            return MeasurementDue::Nothing;
        };
        let (since, took) = match self.measured {
            Some((ended, took)) => (now.saturating_duration_since(ended), took),
            None => (Duration::MAX, Duration::ZERO),
        };
        let has_changed = !is_measured
            || (disk.used_bytes, disk.free_files) != (baseline.used_bytes, baseline.free_files);
        let is_much = |new: u64, free: u64| new > free / URGENT_SHARE;
        let written = disk.used_bytes.saturating_sub(baseline.used_bytes);
        let made = baseline.free_files.saturating_sub(disk.free_files);
        let fills_up = !shortfall.is_zero()
            || is_much(written, disk.free_bytes.min(limit_bytes))
            || is_much(made, disk.free_files.min(limit_bytes / BLOCK_BYTES));
        if has_changed && fills_up && since >= took * URGENT_PAUSE_FACTOR {
            return MeasurementDue::Measure(Duration::ZERO);
        }
        let has_paused = since >= MIN_PAUSE.max(took * PAUSE_FACTOR);
        if oldest >= MIN_AGE && has_paused && (has_changed || since >= UNCHANGED) {
            MeasurementDue::Measure(MIN_AGE)
        } else {
            MeasurementDue::Nothing
        }
    }

    /// Records a finished measurement and makes the latest sample the baseline.
    pub(crate) fn measured(&mut self, now: Instant, took: Duration) {
        self.baseline = self.last_sample.map(|disk| (disk, true));
        self.measured = Some((now, took));
    }

    /// Clears the samples when idle, so that earlier writes are not attributed to the next action.
    pub(crate) fn reset(&mut self) {
        (self.last_sample, self.baseline) = (None, None);
    }
}

/// Picks the action to kill: the largest user of the scarce resource. Returns `None` if all actions
/// together use less than the shortfall, because then something else filled the disk.
pub(crate) fn choose_victim(
    measured: &[(MonitorId, FolderUsage)],
    shortfall: Shortfall,
) -> Option<MonitorId> {
    let all =
        |of: fn(&FolderUsage) -> u64| measured.iter().map(|(_, usage)| of(usage)).sum::<u64>();
    let most = |of: fn(&FolderUsage) -> u64| {
        measured.iter().max_by_key(|(_, usage)| of(usage)).map(|(number, _)| *number)
    };
    if shortfall.bytes > 0 && all(|usage| usage.bytes) >= shortfall.bytes {
        return most(|usage| usage.bytes);
    }
    if shortfall.files > 0 && all(|usage| usage.files) >= shortfall.files {
        return most(|usage| usage.files);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::folder::free_space::RESERVE_BYTES;

    const GIB: u64 = 1 << 30;
    const SECOND: Duration = Duration::from_secs(1);

    fn disk(used_bytes: u64) -> DiskSample {
        let free_bytes = 100 * GIB - used_bytes;
        let all_files = None;
        let free_files = 0;
        DiskSample { all_bytes: 100 * GIB, free_bytes, used_bytes, all_files, free_files }
    }

    /// Records the sample `disk` and asks what is due. `oldest` is the age of the oldest running
    /// action.
    fn due(
        pace: &mut MeasurementSchedule,
        now: Instant,
        oldest: Duration,
        disk: DiskSample,
    ) -> MeasurementDue {
        let written = pace.sample(disk);
        pace.due(now, oldest, 1000 * GIB, disk.shortfall(written))
    }

    #[test]
    fn short_actions_are_not_measured() {
        let mut pace = MeasurementSchedule::default();
        let now = Instant::now();
        assert_eq!(due(&mut pace, now, SECOND / 2, disk(GIB)), MeasurementDue::Nothing);
        assert_eq!(due(&mut pace, now, SECOND, disk(GIB)), MeasurementDue::Measure(MIN_AGE));
    }

    #[test]
    fn measuring_takes_a_small_part_of_a_core() {
        let mut pace = MeasurementSchedule::default();
        let now = Instant::now();
        pace.sample(disk(0));
        pace.measured(now, SECOND);
        assert_eq!(due(&mut pace, now + 19 * SECOND, SECOND, disk(GIB)), MeasurementDue::Nothing);
        assert_eq!(
            due(&mut pace, now + 20 * SECOND, SECOND, disk(GIB)),
            MeasurementDue::Measure(MIN_AGE)
        );
        pace.measured(now, Duration::ZERO);
        assert_eq!(
            due(&mut pace, now + SECOND / 2, SECOND, disk(2 * GIB)),
            MeasurementDue::Nothing
        );
    }

    #[test]
    fn unchanged_file_system_is_measured_rarely() {
        let mut pace = MeasurementSchedule::default();
        let now = Instant::now();
        pace.sample(disk(GIB));
        pace.measured(now, Duration::ZERO);
        assert_eq!(
            due(&mut pace, now + 29 * SECOND, 50 * SECOND, disk(GIB)),
            MeasurementDue::Nothing
        );
        let later = now + 30 * SECOND;
        assert_eq!(due(&mut pace, later, 50 * SECOND, disk(GIB)), MeasurementDue::Measure(MIN_AGE));
    }

    #[test]
    fn filling_disk_triggers_early_measurement_of_all_actions() {
        let mut pace = MeasurementSchedule::default();
        let now = Instant::now();
        pace.sample(disk(GIB));
        pace.measured(now, SECOND);
        let filling = disk(20 * GIB);
        assert_eq!(due(&mut pace, now + 3 * SECOND, SECOND / 9, filling), MeasurementDue::Nothing);
        let at_once = MeasurementDue::Measure(Duration::ZERO);
        assert_eq!(due(&mut pace, now + 4 * SECOND, SECOND / 9, filling), at_once);
        // A full but unchanged file system is not worth measuring again.
        let full = disk(100 * GIB);
        pace.sample(full);
        pace.measured(now, Duration::ZERO);
        assert_eq!(due(&mut pace, now + 9 * SECOND, SECOND / 9, full), MeasurementDue::Nothing);
    }

    #[test]
    fn inode_usage_triggers_early_measurement() {
        let mut pace = MeasurementSchedule::default();
        let now = Instant::now();
        // Measuring is urgent once the new files exceed an eighth of the free inodes: 1001 > 7999
        // / 8.
        let with = |free_files| DiskSample { all_files: Some(9000), free_files, ..disk(GIB) };
        assert_eq!(due(&mut pace, now, SECOND / 9, with(9000)), MeasurementDue::Nothing);
        assert_eq!(due(&mut pace, now, SECOND / 9, with(8000)), MeasurementDue::Nothing);
        assert_eq!(
            due(&mut pace, now, SECOND / 9, with(7999)),
            MeasurementDue::Measure(Duration::ZERO)
        );
    }

    #[test]
    fn ignores_writes_made_while_idle() {
        let mut pace = MeasurementSchedule::default();
        let now = Instant::now();
        pace.sample(disk(GIB));
        pace.measured(now, Duration::ZERO);
        pace.reset();
        assert_eq!(
            due(&mut pace, now + 9 * SECOND, SECOND / 9, disk(50 * GIB)),
            MeasurementDue::Nothing
        );
        // The action may still have written before the first sample.
        let measure = MeasurementDue::Measure(MIN_AGE);
        assert_eq!(due(&mut pace, now + 10 * SECOND, SECOND, disk(50 * GIB)), measure);
    }

    #[test]
    fn reserve_grows_with_write_rate() {
        let mut pace = MeasurementSchedule::default();
        assert_eq!(pace.sample(disk(90 * GIB)), 0);
        let later = disk(95 * GIB);
        let written = pace.sample(later);
        assert_eq!(
            later.shortfall(2 * written),
            Shortfall { bytes: RESERVE_BYTES + 5 * GIB, files: 0 }
        );
    }

    #[test]
    fn blames_largest_writer_only_if_actions_explain_the_shortfall() {
        let usage = |bytes, files| FolderUsage { bytes, files, is_incomplete: false };
        // Together the three actions use 180 bytes and 17 files.
        let measured = [(1, usage(50, 9)), (2, usage(70, 3)), (3, usage(60, 5))];
        let shortfall = |bytes, files| Shortfall { bytes, files };
        assert_eq!(choose_victim(&measured, shortfall(180, 0)), Some(2));
        assert_eq!(choose_victim(&measured, shortfall(181, 0)), None);
        assert_eq!(choose_victim(&measured, shortfall(0, 17)), Some(1));
        assert_eq!(choose_victim(&measured, shortfall(500, 17)), Some(1));
        assert_eq!(choose_victim(&measured, shortfall(0, 0)), None);
        assert_eq!(choose_victim(&[], shortfall(1, 1)), None);
    }
}
