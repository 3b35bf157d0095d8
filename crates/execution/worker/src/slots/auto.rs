//! Chooses the number of a worker's slots from the machine's CPU and memory load, for
//! `--worker_slots=auto`.
//!
//! There is one slot for each core. More open while processors are idle and tasks wait, as with
//! tests that sleep. Slots close while threads queue for the processors, as with compilers that use
//! all cores, or while memory is short.

use std::{fs, time::Duration};

use tokio::time::{self, Instant};

/// The most slots for each core.
pub const MAX_SLOTS_PER_CORE: u32 = 8;

const SAMPLE_EVERY: Duration = Duration::from_millis(250);
/// The machine is overloaded above this many runnable threads for each processor.
const MAX_RUNNABLE_PER_CPU: f64 = 2.0;
/// Memory is short if less than this share of it is available.
const MIN_FREE_MEMORY: f64 = 0.1;

/// How a worker's slots are used.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlotUse {
    pub(super) slots: usize,
    pub(super) busy: usize,
    /// Whether a task has its inputs and waits for a slot.
    pub(super) has_waiting: bool,
}

/// The machine's spare capacity.
#[derive(Clone, Copy, Debug)]
struct Headroom {
    idle_cores: f64,
    is_under_pressure: bool,
}

/// Samples the machine's load, and chooses the number of slots.
#[derive(Debug)]
pub(super) struct AutoSlots {
    cores: usize,
    max_slots: usize,
    last: Option<(Instant, Counters)>,
    /// Runnable threads for each processor, smoothed.
    runnable_per_cpu: f64,
}

/// The kernel's counters at one time.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Counters {
    processors: f64,
    /// The idle time of all processors, in the kernel's ticks.
    idle_ticks: f64,
    all_ticks: f64,
    runnable: f64,
    free_memory: f64,
    /// The processor time of the node's container; without one, that of the machine.
    used_seconds: Option<f64>,
}

impl AutoSlots {
    pub(super) const fn new(cores: u32, max_slots: u32) -> Self {
        Self {
            cores: cores as usize,
            max_slots: max_slots as usize,
            last: None,
            runnable_per_cpu: 0.0,
        }
    }

    /// Waits for the next sample. Never returns for an idle worker, which thus costs nothing.
    /// Cancel-safe.
    pub(super) async fn due(&mut self, now: SlotUse) {
        if now.busy == 0 && now.slots == self.cores {
            self.last = None;
            self.runnable_per_cpu = 0.0;
            return std::future::pending().await;
        }
        if let Some((at, _)) = self.last {
            time::sleep_until(at + SAMPLE_EVERY).await;
        }
    }

    /// Takes a sample, and returns the number of slots to have.
    pub(super) fn choose(&mut self, now: SlotUse) -> usize {
        let counters = Counters::read(|path| fs::read_to_string(path).ok());
        let before = self.last.replace((Instant::now(), counters));
        let Some((at, before)) = before.filter(|(_, before)| counters.all_ticks > before.all_ticks)
        else {
            return now.slots;
        };
        let idle_share =
            (counters.idle_ticks - before.idle_ticks) / (counters.all_ticks - before.all_ticks);
        let used = counters
            .used_seconds
            .zip(before.used_seconds)
            .map_or(0.0, |(now, before)| now - before);
        let own_idle = self.cores as f64 - used / at.elapsed().as_secs_f64();
        self.runnable_per_cpu +=
            (counters.runnable / counters.processors - self.runnable_per_cpu) / 4.0;
        let headroom = Headroom {
            idle_cores: own_idle.min(idle_share * counters.processors),
            is_under_pressure: self.runnable_per_cpu > MAX_RUNNABLE_PER_CPU
                || counters.free_memory < MIN_FREE_MEMORY,
        };
        self.slots_for(now, headroom)
    }

    fn slots_for(
        &self,
        SlotUse { slots, busy, has_waiting }: SlotUse,
        headroom: Headroom,
    ) -> usize {
        let wanted = if busy == 0 {
            self.cores
        } else if headroom.is_under_pressure {
            slots.min(busy - 1)
        } else if headroom.idle_cores >= 0.5 && busy >= slots && has_waiting {
            slots + headroom.idle_cores.round() as usize
        } else if slots > self.cores
            && (headroom.idle_cores < 0.1 * self.cores as f64 || busy < slots)
        {
            // Close extra slots that no longer help: the next actions may need the processors.
            (slots - 1).min(busy).max(self.cores)
        } else {
            slots
        };
        wanted.clamp(1, self.max_slots)
    }
}

impl Counters {
    /// Without `/proc` all are zero, and the slots stay as they are.
    fn read(read: impl Fn(&str) -> Option<String>) -> Self {
        let stat = read("/proc/stat").unwrap_or_default();
        let memory = read("/proc/meminfo").unwrap_or_default();
        // User, nice, system, idle, waiting for I/O, two kinds of interrupts, stolen.
        let ticks: Vec<_> = numbers(&stat, "cpu").take(8).collect();
        let first = |text: &str, name| numbers(text, name).next();
        let v2 = read("/sys/fs/cgroup/cpu.stat")
            .and_then(|text| Some(first(&text, "usage_usec")? / 1e6));
        let v1 = || {
            Some(read("/sys/fs/cgroup/cpuacct/cpuacct.usage")?.trim().parse::<f64>().ok()? / 1e9)
        };
        Self {
            processors: (stat.lines().filter(|line| line.starts_with("cpu")).count().max(2) - 1)
                as f64,
            idle_ticks: ticks.get(3).copied().unwrap_or(0.0),
            all_ticks: ticks.iter().sum(),
            // The sampling thread itself does not count.
            runnable: first(&stat, "procs_running").map_or(0.0, |count| count - 1.0),
            free_memory: first(&memory, "MemAvailable:")
                .zip(first(&memory, "MemTotal:"))
                .map_or(1.0, |(free, all)| free / all),
            used_seconds: v2.or_else(v1),
        }
    }
}

/// The numbers in the line that begins with the word `name`.
fn numbers<'a>(text: &'a str, name: &str) -> impl Iterator<Item = f64> + use<'a> {
    let mut lines = text.lines().map(str::split_whitespace);
    let line = lines.find_map(|mut words| (words.next()? == name).then_some(words));
    line.into_iter().flatten().filter_map(|word| word.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opens_for_actions_that_wait_and_closes_for_those_that_crowd() {
        let auto = AutoSlots::new(4, 32);
        for (slots, busy, has_waiting, idle_cores, is_under_pressure, expected) in [
            (4, 4, true, 3.9, false, 8),
            (31, 31, true, 3.9, false, 32),
            (4, 4, false, 3.9, false, 4),
            (4, 4, true, 0.0, false, 4),
            (12, 12, true, 0.0, false, 11),
            (12, 6, false, 3.0, false, 6),
            (4, 4, true, 0.0, true, 3),
            (3, 4, true, 0.0, true, 3),
            (1, 1, true, 0.0, true, 1),
            (1, 1, true, 0.0, false, 1),
            (1, 1, true, 3.0, false, 4),
            (1, 0, false, 4.0, false, 4),
        ] {
            let now = SlotUse { slots, busy, has_waiting };
            assert_eq!(
                auto.slots_for(now, Headroom { idle_cores, is_under_pressure }),
                expected,
                "{now:?} {idle_cores}"
            );
        }
    }

    #[test]
    fn reads_the_counters_of_both_kinds_of_control_groups() {
        for (file, usage) in
            [("cpu.stat", "usage_usec 5000000\nuser_usec 1\n"), ("cpuacct.usage", "5000000000\n")]
        {
            let counters = Counters::read(|path| match path {
                "/proc/stat" => Some(
                    "cpu  1 2 3 40 5 6 7 8 9 9\ncpu0 1\ncpu1 1\nctxt 3\nprocs_running 4\n".into(),
                ),
                "/proc/meminfo" => {
                    Some("MemTotal:  800 kB\nMemFree: 1 kB\nMemAvailable: 200 kB\n".into())
                }
                _ => path.ends_with(file).then(|| usage.into()),
            });
            let expected = Counters {
                processors: 2.0,
                idle_ticks: 40.0,
                all_ticks: 72.0,
                runnable: 3.0,
                free_memory: 0.25,
                used_seconds: Some(5.0),
            };
            assert_eq!(counters, expected);
        }
    }
}
