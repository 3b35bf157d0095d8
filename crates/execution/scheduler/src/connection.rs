//! The worker's end of its connection to the scheduler.
//!
//! Messages are plain data ([`ToWorker`], [`FromWorker`]), so the other end can be on another
//! machine. Sending a report never blocks, because the channel is sized for the number of leases.
//! The connection holds no task state: tasks outlive connections.

use std::time::Duration;

use tokio::{
    sync::{mpsc, mpsc::error::TrySendError},
    time::{self, Interval, MissedTickBehavior},
};

use crate::{FromWorker, MAX_SLOTS, ToWorker};

/// The heartbeat interval of workers and schedulers.
pub const HEARTBEAT_EVERY: Duration = Duration::from_secs(1);

/// A scheduler that is silent for this many worker heartbeats is lost. Counting heartbeats instead
/// of time makes any pause of this process count as only one.
pub const LOST_AFTER_BEATS: u32 = 4;

/// Reports per lease: three of progress, two about its image, one of activity, one of staging and
/// one of completion.
const REPORTS_PER_LEASE: usize = 8;

/// Channel capacity for reports that concern no lease.
const SPARE_REPORTS: usize = 8;

/// Messages to the worker per lease: one of `Run`, `Keep` or `Abandon`, one `Recall` and one
/// `Revoke`.
const MESSAGES_PER_LEASE: usize = 3;

/// Maximum number of leases that a connection is sized for, covering slots, prefetched tasks and
/// tasks held from an earlier connection.
const MAX_LEASES: u32 = 4 * MAX_SLOTS;

/// Channel capacity for messages to the worker that concern no lease.
const SPARE_MESSAGES: usize = 8;

/// The worker's end of a connection. Poll [`Self::recv`] continuously, even while all slots
/// are busy: it sends the heartbeats and receives revocations.
#[derive(Debug)]
pub struct WorkerConnection {
    from_scheduler: mpsc::Receiver<ToWorker>,
    reports: mpsc::Sender<FromWorker>,
    /// An activity (a status text for people) is sent only while fewer reports than this are
    /// queued.
    activity_backlog_limit: usize,
    heartbeat: Interval,
    /// Heartbeats since the last message from the scheduler.
    silent_heartbeats: u32,
}

/// The other end of a connection, held by the scheduler or by a transport to it.
#[derive(Debug)]
pub struct SchedulerEnd {
    /// Messages to the worker.
    pub to_worker: mpsc::Sender<ToWorker>,
    /// Messages from the worker. Closes when the worker is gone.
    pub reports: mpsc::Receiver<FromWorker>,
}

impl WorkerConnection {
    /// Creates a connection for up to `max_leases` concurrent leases: the sum of slots, prefetched
    /// tasks and tasks held from an earlier connection. Must be called within a runtime.
    pub fn pair(max_leases: u32) -> (Self, SchedulerEnd) {
        let max_leases = max_leases.min(MAX_LEASES) as usize;
        let (to_worker, from_scheduler) =
            mpsc::channel(MESSAGES_PER_LEASE * max_leases + SPARE_MESSAGES);
        let (report, reports) = mpsc::channel(REPORTS_PER_LEASE * max_leases + SPARE_REPORTS);
        let mut heartbeat = time::interval(HEARTBEAT_EVERY);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let connection = Self {
            from_scheduler,
            reports: report,
            activity_backlog_limit: max_leases,
            heartbeat,
            silent_heartbeats: 0,
        };
        (connection, SchedulerEnd { to_worker, reports })
    }

    /// Waits for the scheduler's next message. Returns `None` if the scheduler is gone, was silent
    /// for [`LOST_AFTER_BEATS`] or has dismissed this worker. The caller then reattaches with its
    /// remaining tasks.
    pub async fn recv(&mut self) -> Option<ToWorker> {
        loop {
            // The channel is polled first, so that messages that arrived during a pause of this
            // process reset the silence counter.
            tokio::select! {
                biased;
                message = self.from_scheduler.recv() => {
                    self.silent_heartbeats = 0;
                    match message? {
                        ToWorker::Alive => {}
                        message => return Some(message),
                    }
                }
                _ = self.heartbeat.tick() => {
                    self.silent_heartbeats += 1;
                    if self.silent_heartbeats > LOST_AFTER_BEATS {
                        return None;
                    }
                    self.send_heartbeat();
                }
            }
        }
    }

    /// Sends a report. Returns false if the scheduler is gone or has stopped reading.
    pub fn report(&self, report: FromWorker) -> bool {
        // Activities repeat without bound, so they leave the channel's capacity to the reports that
        // must arrive.
        let queued = self.reports.max_capacity() - self.reports.capacity();
        if matches!(report, FromWorker::Activity(..)) && queued >= self.activity_backlog_limit {
            return true;
        }
        match self.reports.try_send(report) {
            Ok(()) => true,
            Err(TrySendError::Closed(_)) => false,
            // Reports about leases always fit, because capacity is granted again only after the
            // previous lease's last report was read.
            Err(TrySendError::Full(report)) => {
                tracing::warn!(
                    id = "report_dropped",
                    ?report,
                    "The scheduler is not reading this worker's reports; dropping a report. If this repeats, check the leader's CPU and network, or restart it"
                );
                false
            }
        }
    }

    /// Ends the reports, and waits until the scheduler has read them all and closed its side, or
    /// for as long as a scheduler may be silent. Merely dropping the connection can lose the last
    /// reports.
    pub async fn close(self) {
        let Self { mut from_scheduler, reports, .. } = self;
        drop(reports);
        let closed = async { while from_scheduler.recv().await.is_some() {} };
        if time::timeout(HEARTBEAT_EVERY * LOST_AFTER_BEATS, closed).await.is_err() {
            tracing::debug!("The scheduler did not confirm the worker's last reports");
        }
    }

    /// Returns the raw channels, for a transport that forwards them to a remote worker.
    pub fn into_channels(self) -> (mpsc::Sender<FromWorker>, mpsc::Receiver<ToWorker>) {
        (self.reports, self.from_scheduler)
    }

    /// Sends a heartbeat unless there is a backlog. The remaining channel capacity is reserved for
    /// reports about leases.
    fn send_heartbeat(&self) {
        let unread = self.reports.max_capacity() - self.reports.capacity();
        // One spare place is left for `FromWorker::Draining`, which concerns no lease either.
        if unread < SPARE_REPORTS - 1 {
            self.report(FromWorker::Alive);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Lease;

    #[tokio::test(start_paused = true)]
    async fn delivers_orders_and_reports_until_the_other_end_is_dropped() {
        let (mut connection, mut end) = WorkerConnection::pair(1);
        end.to_worker.send(ToWorker::Recall(Lease(1))).await.unwrap();
        assert_eq!(connection.recv().await, Some(ToWorker::Recall(Lease(1))));
        assert!(connection.report(FromWorker::Returned(Lease(1))));
        assert_eq!(end.reports.recv().await, Some(FromWorker::Returned(Lease(1))));
        drop(end);
        assert!(connection.recv().await.is_none());
        assert!(!connection.report(FromWorker::Draining));
    }

    #[tokio::test(start_paused = true)]
    async fn polled_link_sends_heartbeats() {
        let (mut connection, mut end) = WorkerConnection::pair(1);
        let poll = async { connection.recv().await.is_some() };
        let receive = async {
            for _ in 0..3 {
                assert_eq!(end.reports.recv().await, Some(FromWorker::Alive));
            }
            drop(end);
        };
        assert!(!tokio::join!(poll, receive).0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_scheduler_that_falls_silent_is_lost() {
        let (mut connection, end) = WorkerConnection::pair(1);
        end.to_worker.send(ToWorker::Alive).await.unwrap();
        let began = time::Instant::now();
        assert!(connection.recv().await.is_none());
        let after = began.elapsed();
        assert!(after >= Duration::from_secs(4) && after < Duration::from_secs(6), "{after:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn process_pause_does_not_count_as_scheduler_silence() {
        let (mut connection, end) = WorkerConnection::pair(1);
        end.to_worker.send(ToWorker::Alive).await.unwrap();
        let early = time::timeout(Duration::from_secs(2), connection.recv()).await;
        assert!(early.is_err(), "{early:?}");
        time::advance(Duration::from_secs(3600)).await;
        end.to_worker.send(ToWorker::Recall(Lease(1))).await.unwrap();
        assert_eq!(connection.recv().await, Some(ToWorker::Recall(Lease(1))));
        time::advance(Duration::from_secs(3600)).await;
        let early = time::timeout(Duration::from_secs(2), connection.recv()).await;
        assert!(early.is_err(), "{early:?}");
    }
}
