//! Samples this node's load, disk usage and health every second. Gossip sends the latest sample to
//! the other nodes, and the web UI shows it.

use std::{collections::VecDeque, io, sync::Arc, time::Duration};

use bbb_bucket::Bucket;
use bbb_disk::Disk;
use bbb_health::{NodeHealth, kinds};
use bbb_lifecycle::TaskGroup;
use bbb_membership::MemberLoad;
use bbb_node_rpc::work::SchedulerHandle;
use bbb_rows::Recorder;
use tokio::{sync::watch, time::sleep};

const SAMPLE_EVERY: Duration = Duration::from_secs(1);
const SAMPLES_PER_MINUTE: usize = 60;

/// The parts that are sampled.
pub(crate) struct LoadSources {
    pub(crate) disk: Arc<Disk>,
    pub(crate) health: NodeHealth,
    pub(crate) bucket: Option<Arc<Bucket>>,
    pub(crate) scheduler: SchedulerHandle,
    pub(crate) recorder: Recorder,
}

impl LoadSources {
    /// Keeps `load` up to date until `tasks` stops.
    pub(crate) fn spawn_sampler(self, load: watch::Sender<MemberLoad>, tasks: &TaskGroup) {
        tasks.spawn_until_stop("load", async move { self.run(&load).await });
    }

    async fn run(&self, load: &watch::Sender<MemberLoad>) {
        let mut faults = CounterWindow::over(SAMPLES_PER_MINUTE);
        let mut drops = CounterWindow::over(60 * SAMPLES_PER_MINUTE);
        loop {
            let queued =
                self.scheduler.snapshot_if_leader().await.map_or(0, |scheduled| scheduled.queued);
            let stored = self.disk.stats();
            load.send_replace(MemberLoad {
                running: self.scheduler.local_work().await.busy_slots,
                queued: u32::try_from(queued).unwrap_or(u32::MAX),
                per_processor: load_per_processor().unwrap_or_default(),
                stored_bytes: stored.taken_bytes,
                store_limit_bytes: stored.limit_bytes,
                disk_full: self.health.has(&kinds::DISK_FULL),
                disk_failing: self.health.has(&kinds::DISK_FAILING),
                findings: self.health.bits(),
                policy: Some(self.health.policy_fingerprint()),
                bucket_faults: faults
                    .sample(self.bucket.as_ref().map_or(0, |bucket| bucket.stats().faults)),
                dropped_rows: drops.sample(self.recorder.dropped_total()),
            });
            sleep(SAMPLE_EVERY).await;
        }
    }
}

/// How much a counter has grown over its last samples.
struct CounterWindow(VecDeque<u64>);

impl CounterWindow {
    fn over(samples: usize) -> Self {
        Self(vec![0; samples].into())
    }

    fn sample(&mut self, total: u64) -> u64 {
        let oldest = self.0.pop_front().unwrap_or(0);
        self.0.push_back(total);
        total.saturating_sub(oldest)
    }
}

/// The system's load average over a minute, for each processor.
fn load_per_processor() -> io::Result<f32> {
    let text = std::fs::read_to_string("/proc/loadavg")?;
    let average = text.split(' ').next().and_then(|minute| minute.parse::<f32>().ok());
    let average = average.ok_or(io::ErrorKind::InvalidData)?;
    Ok(average / std::thread::available_parallelism()?.get() as f32)
}

#[cfg(test)]
mod tests {
    use super::CounterWindow;

    #[test]
    fn old_faults_leave_the_window() {
        let mut growth = CounterWindow::over(2);
        assert_eq!([5, 7, 7, 7].map(|total| growth.sample(total)), [5, 7, 2, 0]);
    }
}
