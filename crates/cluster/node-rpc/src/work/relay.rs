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
use bbb_scheduler::{FromWorker, HeldTask, Lease, OperationId, SchedulerEnd, ToWorker};
use tokio::sync::watch;

use super::StreamEnds;

/// Tracks a worker's leases and publishes the number of busy slots. Dropping it resets that number
/// to zero.
pub(super) struct BusySlots {
    slots: u32,
    leases: HashSet<Lease>,
    /// The leases of calls, which take no slot.
    calls: HashSet<Lease>,
    /// The calls that the worker had when it attached.
    held_calls: HashSet<OperationId>,
    published: Arc<AtomicU32>,
}

impl BusySlots {
    pub(super) fn new(slots: u32, held_tasks: &[HeldTask], published: Arc<AtomicU32>) -> Self {
        let calls = held_tasks.iter().filter(|held| held.task.submission.is_call());
        let held_calls = calls.map(|held| held.task.operation).collect();
        Self { slots, leases: HashSet::new(), calls: HashSet::new(), held_calls, published }
    }

    fn record_order(&mut self, order: &ToWorker) {
        let (lease, is_call) = match order {
            ToWorker::Run(lease, task) => (*lease, task.submission.is_call()),
            ToWorker::Keep(lease, operation) => (*lease, self.held_calls.remove(operation)),
            _ => return,
        };
        if is_call { &mut self.calls } else { &mut self.leases }.insert(lease);
        self.publish();
    }

    /// A lease stops counting when it ends, and while its task waits for an image (`AwaitsImage`
    /// with `true`), because that wait takes no slot.
    fn record_report(&mut self, report: &FromWorker) {
        match report {
            FromWorker::Done(lease, _) | FromWorker::Returned(lease) => {
                self.leases.remove(lease) || self.calls.remove(lease)
            }
            FromWorker::AwaitsImage(lease, true) => self.leases.remove(lease),
            FromWorker::AwaitsImage(lease, false) if !self.calls.contains(lease) => {
                self.leases.insert(*lease)
            }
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
    use std::{
        future,
        time::{Duration, SystemTime},
    };

    use bbb_digest::{Digest, Function};
    use bbb_lifecycle::TaskGroup;
    use bbb_scheduler::{
        ActionKey, AttemptId, HeldTaskState, Progress, Submission, SubmissionKind, Task,
        WorkerConnection,
    };

    use super::*;

    #[test]
    fn calls_take_no_slot_even_after_a_failover() {
        let task = |kind| {
            let key = ActionKey::new(Default::default(), Digest::empty(Function::Sha256));
            Task {
                operation: OperationId(1),
                submission: Submission { kind, ..Submission::of(key) },
                queued_at: SystemTime::UNIX_EPOCH,
                attempt: 1,
                attempt_id: AttemptId(1),
            }
        };
        let call = task(SubmissionKind::Call(Arc::default()));
        let held = HeldTask { task: call.clone(), state: HeldTaskState::Held(Progress::Running) };
        let mut busy = BusySlots::new(4, &[held], Arc::default());
        busy.record_order(&ToWorker::Keep(Lease(1), call.operation));
        busy.record_order(&ToWorker::Run(Lease(2), Box::new(call)));
        busy.record_order(&ToWorker::Run(Lease(3), Box::new(task(SubmissionKind::Action))));
        busy.record_report(&FromWorker::AwaitsImage(Lease(2), false));
        assert_eq!(busy.published.load(Ordering::Relaxed), 1);
    }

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
        let forward = forward(local_end, remote_end, BusySlots::new(1, &[], Arc::default()));
        forward_until(forward, group.stop(), future::pending()).await;
        for lease in 1..=2 {
            assert_eq!(scheduler.from.recv().await, Some(FromWorker::Returned(Lease(lease))));
        }
        assert_eq!(scheduler.from.recv().await, None);
    }
}
