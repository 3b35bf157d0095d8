//! Relays messages between this node's worker and the scheduler on the leader, and counts the
//! worker's busy slots from the leases that pass. `dispatch.rs` starts a relay each time the worker
//! attaches, and a failover ends it.

use std::{
    collections::HashSet,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use bbb_lifecycle::Stop;
use bbb_membership::{ClusterView, MemberId};
use bbb_scheduler::{FromWorker, Lease, SchedulerEnd, ToWorker};
use tokio::sync::watch;

use super::StreamEnds;

/// Tracks a worker's leases and publishes the number of busy slots. Dropping it resets that number
/// to zero.
pub(super) struct BusySlots {
    slots: u32,
    leases: HashSet<Lease>,
    published: Arc<AtomicU32>,
}

impl BusySlots {
    pub(super) fn new(slots: u32, published: Arc<AtomicU32>) -> Self {
        Self { slots, leases: HashSet::new(), published }
    }

    fn record_order(&mut self, order: &ToWorker) {
        if let ToWorker::Run(lease, _) | ToWorker::Keep(lease, _) = order {
            self.leases.insert(*lease);
            self.publish();
        }
    }

    /// A lease stops counting when it ends, and while its task waits for an image (`AwaitsImage`
    /// with `true`), because that wait takes no slot.
    fn record_report(&mut self, report: &FromWorker) {
        match report {
            FromWorker::Done(lease, _)
            | FromWorker::Returned(lease)
            | FromWorker::AwaitsImage(lease, true) => self.leases.remove(lease),
            FromWorker::AwaitsImage(lease, false) => self.leases.insert(*lease),
            _ => return,
        };
        self.publish();
    }

    /// Leases beyond the slot count are prefetched and do not count.
    fn publish(&self) {
        let leased = u32::try_from(self.leases.len()).unwrap_or(u32::MAX);
        self.published.store(leased.min(self.slots), Ordering::Relaxed);
    }
}

impl Drop for BusySlots {
    fn drop(&mut self) {
        self.published.store(0, Ordering::Relaxed);
    }
}

/// Relays messages until either side closes. The worker's channels are sized for all messages of
/// its leases, so neither direction blocks the other.
///
/// When the worker ends its reports, the stream stays open until the scheduler has read them and
/// closed it. Dropping both ends would reset the stream and discard the reports that are not sent
/// yet.
pub(super) async fn forward(
    local_end: SchedulerEnd,
    remote_end: StreamEnds<FromWorker, ToWorker>,
    mut busy: BusySlots,
) {
    let SchedulerEnd { to_worker, mut reports } = local_end;
    let StreamEnds { to, mut from } = remote_end;
    loop {
        tokio::select! {
            biased;
            report = reports.recv() => {
                let Some(report) = report else { break };
                busy.record_report(&report);
                if to.send(report).await.is_err() {
                    return;
                }
            }
            order = from.recv() => {
                let Some(order) = order else { return };
                busy.record_order(&order);
                if to_worker.send(order).await.is_err() {
                    return;
                }
            }
        }
    }
    // The worker has sent its last report. Wait until either side closes.
    drop(to);
    tokio::select! {
        biased;
        () = to_worker.closed() => {}
        () = async { while from.recv().await.is_some() {} } => {}
    }
}

/// Runs the relay until the node stops or `scheduler_changed` resolves. Pending messages go first:
/// a leaving worker's last report completes a task that would otherwise run again.
pub(super) async fn forward_until(
    forward: impl Future<Output = ()>,
    stop: Stop,
    scheduler_changed: impl Future<Output = ()>,
) {
    tokio::select! {
        biased;
        () = forward => {}
        () = stop.requested() => {}
        () = scheduler_changed => {}
    }
}

/// Resolves when another node becomes the scheduler.
pub(super) async fn scheduler_changed(
    mut view: watch::Receiver<Arc<ClusterView>>,
    scheduler: MemberId,
) {
    // A closed view means that this node is shutting down.
    let _ = view.wait_for(|view| view.leader().id != scheduler).await;
}

#[cfg(test)]
mod tests {
    use std::{future, time::Duration};

    use bbb_lifecycle::TaskGroup;
    use bbb_scheduler::WorkerConnection;

    use super::*;

    #[tokio::test]
    async fn final_reports_are_relayed_during_shutdown() {
        let group = TaskGroup::new("test");
        group.shut_down(Duration::ZERO).await;
        let (link, local_end) = WorkerConnection::pair(1);
        let (remote_end, mut scheduler) = StreamEnds::pair(8, 8);
        for lease in 1..=2 {
            assert!(link.report(FromWorker::Returned(Lease(lease))));
        }
        drop(link);
        let forward = forward(local_end, remote_end, BusySlots::new(1, Arc::default()));
        forward_until(forward, group.stop(), future::pending()).await;
        for lease in 1..=2 {
            assert_eq!(scheduler.from.recv().await, Some(FromWorker::Returned(Lease(lease))));
        }
        assert_eq!(scheduler.from.recv().await, None);
    }
}
