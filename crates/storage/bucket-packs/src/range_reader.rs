//! Reads small blobs from packs, and coalesces concurrent reads of one pack into few range
//! requests.
//!
//! The first read of a pack lingers briefly for others. Reads that arrive during a request are sent
//! together after it. A request for many items also reads ahead, because the next reads will
//! probably want the following bytes.

use std::{
    collections::{HashMap, hash_map},
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_bucket_client::retry::Failure;
use bbb_sync::{Reservation, lock};
use bytes::Bytes;
use futures::future::join_all;
use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    time,
};

use super::{
    context::Context,
    entry::{Location, PackId},
    pack::slice,
};

/// The first read waits for this fraction of the time of a GET, and at most for [`MAX_LINGER`].
const LINGER_DIVISOR: u32 = 16;
const MAX_LINGER: Duration = Duration::from_millis(2);

/// Two items share a request if at most this lies between them. With more, a worker that reads a
/// few files of a large tree fetches mostly gaps.
const MAX_GAP_BYTES: u64 = 128 << 10;

/// A request has at most this size, or half of the memory for reads.
const MAX_RANGE_BYTES: u64 = 8 << 20;

/// Larger items gain little from sharing a request, and do not wait for one.
const MAX_SHARED_BYTES: u32 = 256 << 10;

/// A request for this many items is extended to [`READ_AHEAD_BYTES`]. Its bytes are kept for
/// [`READ_AHEAD_KEPT`] after their last use.
const READ_AHEAD_AT: usize = 16;
const READ_AHEAD_BYTES: u64 = 2 << 20;
const READ_AHEAD_KEPT: Duration = Duration::from_millis(100);

/// Half of the store's limit on requests, so that lookups and writes never wait behind these reads.
const MAX_REQUESTS: usize = 128;

type Waiter = (Location, oneshot::Sender<Result<Bytes, Failure>>);

/// Bytes of a pack, from the offset `start` on.
struct FetchedRange {
    start: u64,
    bytes: Bytes,
    _memory: Reservation,
}

/// Runs one task for each pack that is being read.
#[derive(Debug)]
pub(super) struct RangeReader {
    context: Arc<Context>,
    /// The queue of each pack's task. Callers wait for their results, which bounds the queue.
    tasks: Mutex<HashMap<PackId, mpsc::UnboundedSender<Waiter>>>,
    permits: Semaphore,
}

impl RangeReader {
    pub(super) fn new(context: &Arc<Context>) -> Arc<Self> {
        let permits = Semaphore::new(MAX_REQUESTS);
        Arc::new(Self { context: Arc::clone(context), tasks: Mutex::default(), permits })
    }

    /// Reads an item. Returns fewer bytes if the pack is too short.
    pub(super) async fn read(self: &Arc<Self>, location: Location) -> Result<Bytes, Failure> {
        if location.len > MAX_SHARED_BYTES {
            return self.read_alone(location).await;
        }
        let (reply, response) = oneshot::channel();
        let new_queue = match lock(&self.tasks).entry(location.pack) {
            hash_map::Entry::Occupied(task) => task.get().send((location, reply)).ok().and(None),
            hash_map::Entry::Vacant(free) => {
                let (task, queue) = mpsc::unbounded_channel();
                free.insert(task).send((location, reply)).ok().and(Some(queue))
            }
        };
        if let Some(queue) = new_queue {
            self.context.group.spawn("pack reads", Arc::clone(self).serve(location.pack, queue));
        }
        response.await.unwrap_or_else(|_| Err(Failure::unknown("the node is stopping")))
    }

    /// Reads an item by a new request of its own.
    pub(super) async fn read_alone(&self, location: Location) -> Result<Bytes, Failure> {
        Ok(self.get(location.pack, location.range(), None).await?.bytes)
    }

    async fn serve(self: Arc<Self>, pack: PackId, mut queue: mpsc::UnboundedReceiver<Waiter>) {
        let linger = (self.context.read_hedger.median() / LINGER_DIVISOR).min(MAX_LINGER);
        // Timers have a resolution of a millisecond.
        if linger >= Duration::from_millis(1) {
            time::sleep(linger).await;
        }
        let mut read_ahead: Option<FetchedRange> = None;
        loop {
            let mut waiters = Vec::new();
            if read_ahead.is_some() {
                let _idle =
                    time::timeout(READ_AHEAD_KEPT, queue.recv_many(&mut waiters, usize::MAX)).await;
            }
            {
                // No read is added while this lock is held.
                let mut tasks = lock(&self.tasks);
                waiters.extend(std::iter::from_fn(|| queue.try_recv().ok()));
                if waiters.is_empty() {
                    tasks.remove(&pack);
                    return;
                }
            }
            let is_buffered = |(location, _): &mut Waiter| {
                read_ahead
                    .as_ref()
                    .is_some_and(|it| slice(&it.bytes, it.start, *location).is_some())
            };
            let buffered: Vec<_> = waiters.extract_if(.., is_buffered).collect();
            if let Some(read_ahead) = &read_ahead {
                reply(Ok(read_ahead), buffered);
            }
            waiters.retain(|(_, reply)| !reply.is_closed());
            if !waiters.is_empty() {
                // Release the read-ahead buffer before waiting for more memory.
                drop(read_ahead);
                let requests = self.plan(waiters).into_iter();
                let fetched =
                    join_all(requests.map(|(range, waiters)| self.fetch(pack, range, waiters)));
                read_ahead = fetched.await.into_iter().flatten().last();
            }
        }
    }

    /// Groups reads into requests.
    fn plan(&self, mut waiters: Vec<Waiter>) -> Vec<(Range<u64>, Vec<Waiter>)> {
        let max_bytes = MAX_RANGE_BYTES.min(self.context.budget.reads.bytes() / 2);
        waiters.sort_by_key(|(location, _)| *location);
        let mut requests: Vec<(Range<u64>, Vec<Waiter>)> = Vec::new();
        for waiter in waiters {
            let (location, _) = &waiter;
            let wanted = location.range();
            match requests.last_mut() {
                Some((range, sharing))
                    if wanted.start <= range.end + MAX_GAP_BYTES
                        && wanted.end - range.start <= max_bytes =>
                {
                    range.end = range.end.max(wanted.end);
                    sharing.push(waiter);
                }
                _ => requests.push((wanted, vec![waiter])),
            }
        }
        requests
    }

    /// Answers reads by one request. Returns its bytes if it has read ahead.
    async fn fetch(
        &self,
        pack: PackId,
        mut range: Range<u64>,
        waiters: Vec<Waiter>,
    ) -> Option<FetchedRange> {
        let longer = range.start..range.end.max(range.start + READ_AHEAD_BYTES);
        let budget = &self.context.budget.reads;
        let spare = (waiters.len() >= READ_AHEAD_AT)
            .then(|| budget.try_take_ahead(longer.end - longer.start));
        let spare = spare.flatten();
        let reads_ahead = spare.is_some();
        if reads_ahead {
            range = longer;
        }
        let fetched = self.get(pack, range, spare).await;
        reply(fetched.as_ref(), waiters);
        fetched.ok().filter(|_| reads_ahead)
    }

    /// Reads a range. Without `memory` for it, first waits for some.
    async fn get(
        &self,
        pack: PackId,
        range: Range<u64>,
        memory: Option<Reservation>,
    ) -> Result<FetchedRange, Failure> {
        let mut memory = match memory {
            Some(memory) => memory,
            None => {
                let memory = self.context.budget.reads.take(range.end - range.start).await;
                memory.map_err(|error| Failure::unknown(error.to_string()))?
            }
        };
        // The semaphore is never closed.
        let _permit = self.permits.acquire().await;
        let start = range.start;
        let bytes = self.context.get(&self.context.names.pack(pack), range).await?;
        memory.shrink_to(bytes.len() as u64);
        Ok(FetchedRange { start, bytes, _memory: memory })
    }
}

fn reply(fetched: Result<&FetchedRange, &Failure>, waiters: Vec<Waiter>) {
    for (location, reply) in waiters {
        // A copy, because a slice would keep the whole range in memory.
        let item = fetched.map_err(Failure::clone).map(|FetchedRange { start, bytes, .. }| {
            Bytes::copy_from_slice(slice(bytes, *start, location).unwrap_or_default())
        });
        let _caller_left = reply.send(item);
    }
}
