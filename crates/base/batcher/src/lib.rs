//! Batches concurrent small requests to one peer into shared RPCs.
//!
//! Requests with the same [`BatchKey`] wait in one queue. No timer is involved: a request waits
//! only until the queue may start another call, and that call takes the requests that have arrived
//! by then. So a call always starts after its requests were submitted. The crate does not know what
//! is requested.

use std::{
    collections::{HashMap, VecDeque},
    hash::Hash,
    sync::{Arc, Mutex},
};

use bbb_lifecycle::TaskGroup;
use bbb_sync::lock;
use futures::future::BoxFuture;
use tokio::{sync::oneshot, task::yield_now};

/// How many unbatched calls may be in flight for one key before further requests are batched.
const MAX_SINGLE_CALLS: usize = 4;

/// The most requests that wait in one queue. Further callers make calls of their own.
const MAX_WAITING: usize = 16_384;

/// The bounds of one queue's calls.
#[derive(Clone, Copy, Debug)]
pub struct BatchLimits {
    /// Calls in flight.
    pub calls: usize,
    /// Requests in one call.
    pub requests: usize,
    /// A call takes no further request once its expected responses have this total size.
    pub bytes: u64,
}

/// Identifies the requests that can share a call, and defines their types and limits.
pub trait BatchKey: Clone + Eq + Hash + Send + Sync + 'static {
    /// One caller's request.
    type Request: Send + 'static;
    /// The response to one request.
    type Response: Send + 'static;

    /// The bounds of this queue's calls.
    fn limits(&self) -> BatchLimits;

    /// The expected size of the response to a request.
    fn response_bytes(request: &Self::Request) -> u64;
}

/// Makes one call, and returns the responses in the order of the requests. If the list is shorter,
/// the remaining callers get `None`.
type BatchCall<K> = dyn Fn(K, Vec<<K as BatchKey>::Request>) -> BoxFuture<'static, Vec<<K as BatchKey>::Response>>
    + Send
    + Sync;

type Waiter<K> = (<K as BatchKey>::Request, oneshot::Sender<<K as BatchKey>::Response>);

/// The queues of one kind of request.
pub struct Batcher<K: BatchKey> {
    call: Box<BatchCall<K>>,
    group: TaskGroup,
    /// An entry exists while the queue has a task or a single call.
    queues: Mutex<HashMap<K, BatchQueue<K>>>,
}

struct BatchQueue<K: BatchKey> {
    waiting: VecDeque<Waiter<K>>,
    single_calls: usize,
    /// The tasks that make this queue's shared calls, one at a time each.
    tasks: usize,
    /// Whether a task is about to take its first requests. No further task starts meanwhile, so
    /// that a burst of requests shares one call.
    is_task_starting: bool,
}

impl<K: BatchKey> Default for BatchQueue<K> {
    fn default() -> Self {
        Self { waiting: VecDeque::new(), single_calls: 0, tasks: 0, is_task_starting: false }
    }
}

/// Counts a caller's own call until dropped.
pub struct SingleCall<'a, K: BatchKey> {
    batcher: &'a Batcher<K>,
    key: K,
}

/// One of the tasks of a queue.
struct QueueTask<K: BatchKey> {
    batcher: Arc<Batcher<K>>,
    key: K,
    /// Whether the queue still counts this task.
    is_counted: bool,
}

impl<K: BatchKey> Batcher<K> {
    /// Creates a batcher whose tasks run in `group`.
    pub fn new(
        group: &TaskGroup,
        call: impl Fn(K, Vec<K::Request>) -> BoxFuture<'static, Vec<K::Response>>
        + Send
        + Sync
        + 'static,
    ) -> Arc<Self> {
        Arc::new(Self { call: Box::new(call), group: group.clone(), queues: Mutex::default() })
    }

    /// Lets the caller make a call of its own, which is faster for a lone request. Returns `None`
    /// if the queue is busy.
    pub fn try_single(&self, key: &K) -> Option<SingleCall<'_, K>> {
        let mut queues = lock(&self.queues);
        let queue = queues.entry(key.clone()).or_default();
        if queue.tasks > 0 || queue.single_calls >= MAX_SINGLE_CALLS {
            return None;
        }
        queue.single_calls += 1;
        Some(SingleCall { batcher: self, key: key.clone() })
    }

    /// Submits a request for a batched call. Returns `None` if the queue is full, the call has left
    /// out the response, or the node stops.
    pub async fn submit(self: &Arc<Self>, key: &K, request: K::Request) -> Option<K::Response> {
        let (sender, receiver) = oneshot::channel();
        let needs_task = {
            let mut queues = lock(&self.queues);
            let queue = queues.entry(key.clone()).or_default();
            if queue.waiting.len() >= MAX_WAITING {
                return None;
            }
            queue.waiting.push_back((request, sender));
            queue.count_new_task(key.limits())
        };
        if needs_task {
            self.spawn_task(key);
        }
        receiver.await.ok()
    }

    fn spawn_task(self: &Arc<Self>, key: &K) {
        let task = QueueTask { batcher: Arc::clone(self), key: key.clone(), is_counted: true };
        self.group.spawn_until_stop("batched calls", async move { task.run().await });
    }

    /// Changes a queue, and removes it if it is idle then.
    fn update<T>(&self, key: &K, change: impl FnOnce(&mut BatchQueue<K>) -> T) -> T {
        let mut queues = lock(&self.queues);
        let queue = queues.entry(key.clone()).or_default();
        let outcome = change(queue);
        if queue.tasks == 0 && queue.single_calls == 0 {
            queues.remove(key);
        }
        outcome
    }
}

impl<K: BatchKey> BatchQueue<K> {
    /// Counts another task if the waiting requests need one. The caller must spawn it.
    fn count_new_task(&mut self, limits: BatchLimits) -> bool {
        let is_needed =
            !self.waiting.is_empty() && !self.is_task_starting && self.tasks < limits.calls;
        if is_needed {
            self.tasks += 1;
            self.is_task_starting = true;
        }
        is_needed
    }

    /// Takes the requests for one call, without those whose callers have left.
    fn take_batch(&mut self, limits: BatchLimits) -> Vec<Waiter<K>> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < limits.requests
            && bytes < limits.bytes
            && let Some((request, sender)) = self.waiting.pop_front()
        {
            if !sender.is_closed() {
                bytes += K::response_bytes(&request);
                batch.push((request, sender));
            }
        }
        batch
    }
}

impl<K: BatchKey> QueueTask<K> {
    /// Makes calls until no request waits.
    async fn run(mut self) {
        let limits = self.key.limits();
        let mut is_first = true;
        loop {
            // The callers that are ready to run add their requests first.
            yield_now().await;
            let (batch, needs_task) = self.batcher.update(&self.key, |queue| {
                queue.is_task_starting &= !is_first;
                let batch = queue.take_batch(limits);
                // A task without a batch ends. It is uncounted under the same lock, so that no
                // request is left without a task.
                queue.tasks -= usize::from(batch.is_empty());
                (batch, queue.count_new_task(limits))
            });
            is_first = false;
            if batch.is_empty() {
                self.is_counted = false;
                return;
            }
            if needs_task {
                self.batcher.spawn_task(&self.key);
            }
            let (requests, callers): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let responses = (self.batcher.call)(self.key.clone(), requests).await;
            for (caller, response) in callers.into_iter().zip(responses) {
                // The caller may have stopped waiting.
                let _left = caller.send(response);
            }
        }
    }
}

impl<K: BatchKey> Drop for QueueTask<K> {
    fn drop(&mut self) {
        // The task was cancelled, because the node stops. The waiting callers get no response.
        if self.is_counted {
            self.batcher.update(&self.key, |queue| {
                queue.tasks -= 1;
                queue.is_task_starting = false;
                queue.waiting.clear();
            });
        }
    }
}

impl<K: BatchKey> Drop for SingleCall<'_, K> {
    fn drop(&mut self) {
        self.batcher.update(&self.key, |queue| queue.single_calls -= 1);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::{
        FutureExt as _,
        future::{join_all, pending, ready},
    };

    use super::*;

    #[derive(Clone, PartialEq, Eq, Hash)]
    struct Sizes;

    impl BatchKey for Sizes {
        type Request = u64;
        /// The request, and how many shared its call.
        type Response = (u64, usize);

        fn limits(&self) -> BatchLimits {
            BatchLimits { calls: 2, requests: 4, bytes: 100 }
        }

        fn response_bytes(request: &u64) -> u64 {
            *request
        }
    }

    #[tokio::test]
    async fn fills_calls_up_to_the_limits_and_forgets_idle_lanes() {
        let group = TaskGroup::new("test");
        let batcher = Batcher::new(&group, |_: Sizes, questions| {
            ready(questions.iter().map(|request| (*request, questions.len())).collect()).boxed()
        });
        let responses =
            join_all([1, 2, 3, 4, 60, 70, 5].map(|it| batcher.submit(&Sizes, it))).await;
        assert_eq!(responses, [(1, 4), (2, 4), (3, 4), (4, 4), (60, 2), (70, 2), (5, 1)].map(Some));
        assert_eq!(group.shut_down(Duration::from_secs(60)).await, 0);
        assert!(lock(&batcher.queues).is_empty());
    }

    #[tokio::test]
    async fn allows_few_single_calls_and_releases_callers_at_a_stop() {
        let group = TaskGroup::new("test");
        let batcher = Batcher::new(&group, |_: Sizes, _| pending().boxed());
        let singles: Vec<_> = (0..10).filter_map(|_| batcher.try_single(&Sizes)).collect();
        assert_eq!(singles.len(), MAX_SINGLE_CALLS);
        let asking = join_all((0..20).map(|it| batcher.submit(&Sizes, it)));
        let (responses, _) = tokio::join!(asking, group.shut_down(Duration::from_secs(60)));
        assert_eq!(responses, [None; 20]);
    }
}
