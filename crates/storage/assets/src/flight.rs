//! Deduplicates and limits concurrent fetches for `Assets`. Identical requests share one fetch,
//! which continues even if all its callers cancel.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use bbb_digest::Digest;
use bbb_lifecycle::TaskGroup;
use bbb_sync::lock;
use tokio::{
    sync::{Semaphore, watch},
    time::{self, Instant},
};

/// The limits on running fetches, and on running and queued fetches together.
pub(crate) const MAX_RUNNING: usize = 32;
pub(crate) const MAX_IN_FLIGHT: usize = 1024;

/// A request with a future `oldest_content_accepted` joins only fetches that started this recently.
const JOINED_WITHIN: Duration = Duration::from_secs(10);

/// How many unanswered requests are remembered, so that a client that times out and retries gets
/// the outcome of its first fetch.
const MAX_UNANSWERED: usize = 4 * MAX_IN_FLIGHT;

/// This node's in-flight fetches.
pub(crate) struct InFlightFetches<T> {
    /// The newest unfinished fetch of each key, even if it still waits for a permit.
    running: Arc<Mutex<HashMap<Digest, InFlightFetch<T>>>>,
    /// The fetch that each request waited for, until the request is answered or the fetch's
    /// deadline passes.
    unanswered: Mutex<HashMap<RequestId, InFlightFetch<T>>>,
    permits: Arc<Semaphore>,
    tasks: TaskGroup,
}

/// A key and an `oldest_content_accepted` in the future, which no record can satisfy. Bazel
/// computes that time once per download and repeats it in each retry, so the pair identifies a
/// retry.
type RequestId = (Digest, SystemTime);

#[derive(Clone)]
struct InFlightFetch<T> {
    started: SystemTime,
    deadline: Instant,
    outcome: watch::Receiver<Completion<T>>,
}

/// `None` until the fetch completes.
type Completion<T> = Option<Result<T, JoinError>>;

/// Why a request got no fetch result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JoinError {
    /// The queue is full, or no permit became free before the deadline.
    Busy,
    /// The joined fetch outlasted this request's deadline.
    TimedOut,
    /// The node is shutting down.
    Stopping,
}

impl<T: Clone + Send + Sync + 'static> InFlightFetches<T> {
    pub(crate) fn new(tasks: TaskGroup) -> Self {
        let permits = Arc::new(Semaphore::new(MAX_RUNNING));
        Self { running: Arc::default(), unanswered: Mutex::default(), permits, tasks }
    }

    /// Returns the outcome of the fetch named `key`. A client's retry rejoins the fetch that its
    /// earlier attempt waited for. Other requests join a running fetch that satisfies `oldest`, or
    /// else call `start`.
    ///
    /// `oldest` is the request's `oldest_content_accepted`. If a joined fetch runs out of time
    /// before `deadline`, another one is started.
    pub(crate) async fn join<F>(
        &self,
        key: Digest,
        now: SystemTime,
        oldest: Option<SystemTime>,
        deadline: Instant,
        start: impl FnOnce() -> F,
    ) -> Result<T, JoinError>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let request = oldest.filter(|oldest| *oldest > now).map(|oldest| (key, oldest));
        let (sender, own) = loop {
            let earlier = request.and_then(|request| lock(&self.unanswered).remove(&request));
            let earlier = earlier.filter(|fetch| fetch.deadline > Instant::now());
            let fetch = {
                let mut running = lock(&self.running);
                let joined =
                    running.get(&key).filter(|fetch| is_recent_enough(fetch.started, now, oldest));
                match earlier.as_ref().or(joined) {
                    Some(fetch) => fetch.clone(),
                    None if self.tasks.len() >= MAX_IN_FLIGHT => return Err(JoinError::Busy),
                    None => {
                        let (sender, outcome) = watch::channel(None);
                        let own = InFlightFetch { started: now, deadline, outcome };
                        running.insert(key, own.clone());
                        break (sender, own);
                    }
                }
            };
            let completion = time::timeout_at(deadline, self.wait(request, &fetch)).await;
            // The joined fetch had an earlier deadline and has reached it. This request has time
            // left, so it tries again.
            let is_cut_short = fetch.deadline < deadline && fetch.deadline <= Instant::now();
            match completion {
                Err(_) => return Err(JoinError::TimedOut),
                Ok(Err(JoinError::Stopping)) => return Err(JoinError::Stopping),
                Ok(_) if is_cut_short => {}
                Ok(outcome) => return outcome,
            }
        };
        let guard =
            RemoveOnDrop { running: Arc::clone(&self.running), key, own: own.outcome.clone() };
        // Spawn outside the lock: a runtime that is shutting down drops the task immediately, and
        // its guard takes the same lock.
        self.spawn(guard, sender, deadline, start());
        self.wait(request, &own).await
    }

    /// Waits for a fetch. If the call is cancelled, a retry of `request` finds the same fetch.
    async fn wait(
        &self,
        request: Option<RequestId>,
        fetch: &InFlightFetch<T>,
    ) -> Result<T, JoinError> {
        let Some(request) = request else { return completion(fetch.outcome.clone()).await };
        {
            let now = Instant::now();
            let mut unanswered = lock(&self.unanswered);
            unanswered.retain(|_, fetch| fetch.deadline > now);
            if unanswered.len() < MAX_UNANSWERED {
                unanswered.insert(request, fetch.clone());
            }
        }
        let outcome = completion(fetch.outcome.clone()).await;
        lock(&self.unanswered).remove(&request);
        outcome
    }

    fn spawn(
        &self,
        guard: RemoveOnDrop<T>,
        sender: watch::Sender<Completion<T>>,
        deadline: Instant,
        work: impl Future<Output = T> + Send + 'static,
    ) {
        let permits = Arc::clone(&self.permits);
        let stop = self.tasks.stop();
        self.tasks.spawn("fetch", async move {
            let fetched = stop.until_requested(async {
                // The semaphore is never closed.
                let permit = time::timeout_at(deadline, permits.acquire()).await;
                let _permit = permit.map_err(|_| JoinError::Busy)?;
                Ok(work.await)
            });
            let fetched = fetched.await;
            drop(guard);
            sender.send_replace(fetched);
        });
    }
}

async fn completion<T: Clone>(mut outcome: watch::Receiver<Completion<T>>) -> Result<T, JoinError> {
    let ended = outcome.wait_for(Option::is_some).await;
    let ended = ended.ok().and_then(|outcome| outcome.clone());
    ended.unwrap_or(Err(JoinError::Stopping))
}

fn is_recent_enough(started: SystemTime, now: SystemTime, oldest: Option<SystemTime>) -> bool {
    match oldest {
        None => true,
        Some(oldest) if oldest <= now => started >= oldest,
        Some(_) => now.duration_since(started).unwrap_or_default() <= JOINED_WITHIN,
    }
}

/// Removes a fetch from the table on drop, unless a newer fetch has replaced it.
struct RemoveOnDrop<T> {
    running: Arc<Mutex<HashMap<Digest, InFlightFetch<T>>>>,
    key: Digest,
    own: watch::Receiver<Completion<T>>,
}

impl<T> Drop for RemoveOnDrop<T> {
    fn drop(&mut self) {
        let mut running = lock(&self.running);
        if running.get(&self.key).is_some_and(|fetch| fetch.outcome.same_channel(&self.own)) {
            running.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicUsize, Ordering},
        time::UNIX_EPOCH,
    };

    use bbb_digest::Function;
    use futures::future::join_all;

    use super::*;

    /// A deadline that the tests never reach.
    fn later() -> Instant {
        Instant::now() + Duration::from_secs(3600)
    }

    #[tokio::test(start_paused = true)]
    async fn returns_busy_when_no_permit_before_deadline() {
        let tasks = TaskGroup::new("assets");
        let fetches = InFlightFetches::<()>::new(tasks.clone());
        let (now, soon) = (SystemTime::now(), Instant::now() + Duration::from_secs(5));
        let join = |number: usize, deadline| {
            let key = Digest::of(Function::Sha256, &number.to_le_bytes());
            fetches.join(key, now, None, deadline, std::future::pending)
        };
        let running = join_all((0..MAX_RUNNING).map(|number| join(number, later())));
        let waiting = join(MAX_RUNNING, soon);
        tokio::select! {
            biased;
            _ = running => panic!("a pending fetch has ended"),
            outcome = waiting => assert_eq!(outcome, Err(JoinError::Busy)),
        }
        assert_eq!(lock(&fetches.running).len(), MAX_RUNNING);
    }

    #[tokio::test(start_paused = true)]
    async fn each_waiter_has_its_own_deadline() {
        let tasks = TaskGroup::new("assets");
        let fetches = InFlightFetches::new(tasks.clone());
        let key = Digest::of(Function::Sha256, b"a");
        let now = SystemTime::now();
        let starts = Arc::new(AtomicUsize::new(0));
        let after = |seconds| Instant::now() + Duration::from_secs(seconds);
        // Each fetch would take twenty seconds.
        let join = |deadline: Instant| {
            let starts = Arc::clone(&starts);
            fetches.join(key, now, None, deadline, move || async move {
                starts.fetch_add(1, Ordering::Relaxed);
                let work = time::timeout_at(deadline, time::sleep(Duration::from_secs(20)));
                work.await.is_ok()
            })
        };
        let (short, long, other) = tokio::join!(join(after(10)), join(after(60)), join(after(60)));
        assert_eq!((short, long, other), (Ok(false), Ok(true), Ok(true)));
        assert_eq!(starts.load(Ordering::Relaxed), 2, "later deadlines share a second fetch");
        let (long, short) = tokio::join!(join(after(60)), join(after(10)));
        assert_eq!((long, short), (Ok(true), Err(JoinError::TimedOut)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_gets_the_fetch_of_its_first_attempt() {
        let fetches = InFlightFetches::new(TaskGroup::new("assets"));
        let key = Digest::of(Function::Sha256, b"a");
        let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        // A download takes 122 s and returns its start time. A call is cancelled after 60 s.
        let attempt = async |now: u64, oldest| {
            let download = move || async move {
                time::sleep(Duration::from_secs(122)).await;
                now
            };
            let joined = fetches.join(key, at(now), Some(at(oldest)), later(), download);
            time::timeout(Duration::from_secs(60), joined).await.ok()
        };
        assert_eq!(tokio::join!(attempt(0, 3600), attempt(0, 3601)), (None, None));
        assert_eq!(attempt(60, 3600).await, None);
        assert_eq!(attempt(120, 3600).await, Some(Ok(0)), "joins the running download");
        assert_eq!(attempt(122, 3601).await, Some(Ok(0)), "takes the finished download");
        assert_eq!(attempt(122, 3600).await, None, "an answered request downloads again");
    }

    #[tokio::test]
    async fn identical_requests_share_one_fetch() {
        let tasks = TaskGroup::new("assets");
        let fetches = InFlightFetches::new(tasks.clone());
        let starts = Arc::new(AtomicUsize::new(0));
        let now = SystemTime::now();
        let join = |key: &'static [u8]| {
            let starts = Arc::clone(&starts);
            fetches.join(
                Digest::of(Function::Sha256, key),
                now,
                None,
                later(),
                move || async move {
                    tokio::task::yield_now().await;
                    starts.fetch_add(1, Ordering::Relaxed)
                },
            )
        };
        let outcomes = join_all((0..50).map(|_| join(b"a"))).await;
        assert!(outcomes.iter().all(|outcome| *outcome == Ok(0)), "{outcomes:?}");
        assert_eq!(join(b"a").await, Ok(1), "a completed fetch is not joined");
        let (a, b) = tokio::join!(join(b"a"), join(b"b"));
        assert_ne!(a, b);
        assert!(lock(&fetches.running).is_empty());
    }

    #[tokio::test]
    async fn fetch_continues_after_its_waiters_cancel() {
        let tasks = TaskGroup::new("assets");
        let fetches = Arc::new(InFlightFetches::new(tasks.clone()));
        let gate = Arc::new(Semaphore::new(0));
        let completions = Arc::new(AtomicUsize::new(0));
        let key = Digest::of(Function::Sha256, b"a");
        {
            let gate = Arc::clone(&gate);
            let completions = Arc::clone(&completions);
            let work = || async move {
                let _permit = gate.acquire().await;
                completions.fetch_add(1, Ordering::Relaxed)
            };
            let joined = fetches.join(key, SystemTime::now(), None, later(), work);
            assert!(futures::FutureExt::now_or_never(joined).is_none());
        }
        gate.add_permits(1);
        let second = fetches.join(key, SystemTime::now(), None, later(), || async { 100 }).await;
        assert_eq!((second, completions.load(Ordering::Relaxed)), (Ok(0), 1));
    }

    #[tokio::test]
    async fn waiters_get_stopping_on_shutdown() {
        let tasks = TaskGroup::new("assets");
        let fetches = Arc::new(InFlightFetches::<()>::new(tasks.clone()));
        let key = Digest::of(Function::Sha256, b"a");
        let waiter = fetches.join(key, SystemTime::now(), None, later(), std::future::pending);
        let (outcome, _) = tokio::join!(waiter, tasks.shut_down(Duration::from_secs(5)));
        assert_eq!(outcome, Err(JoinError::Stopping));
    }

    #[test]
    fn runtime_shutdown_does_not_deadlock() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let handle = runtime.handle().clone();
        runtime.shutdown_background();
        let _within = handle.enter();
        let fetches = InFlightFetches::<()>::new(TaskGroup::new("assets"));
        let key = Digest::of(Function::Sha256, b"a");
        let waiter = fetches.join(key, SystemTime::now(), None, later(), std::future::pending);
        assert_eq!(futures::executor::block_on(waiter), Err(JoinError::Stopping));
        assert!(lock(&fetches.running).is_empty());
    }

    #[test]
    fn joins_only_sufficiently_recent_fetches() {
        let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        assert!(is_recent_enough(at(100), at(900), None));
        assert!(is_recent_enough(at(100), at(900), Some(at(100))));
        assert!(!is_recent_enough(at(100), at(900), Some(at(101))));
        // A future time asks for the newest possible content.
        assert!(is_recent_enough(at(890), at(900), Some(at(4500))));
        assert!(!is_recent_enough(at(889), at(900), Some(at(4500))));
    }
}
