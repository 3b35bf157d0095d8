//! Group commit: batches the concurrent writes of a node into packs, each of which is one PUT.
//!
//! One pack is in flight at a time while the next one fills, so the number of requests does not
//! grow with the number of writes. Only large packs are written side by side. Packs are
//! acknowledged in order. After a failure the series ends, because the pack may or may not be in
//! the bucket, and a new one begins.

use std::{
    collections::VecDeque,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_bucket_client::retry::Failure;
use bbb_lifecycle::Stop;
use bbb_sync::lock;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    sync::{Notify, oneshot, watch},
    time::{self, Instant},
};

use super::{
    entry::PackId,
    index::Index,
    pack::{Pack, PackInput},
    series::OwnSeries,
    times::{RENEW_EVERY, SYNC_LEASE},
};

/// A pack is full at this size, or at a quarter of the memory for writes.
const PACK_BYTES: u64 = 8 << 20;

const MAX_PACKS_IN_FLIGHT: usize = 8;

/// A second upload starts once sending the queued bytes at this rate would take as long as a median
/// PUT, but not below [`MIN_SECOND_PACK_BYTES`].
const BYTES_PER_MS: u64 = 100_000;
const MIN_SECOND_PACK_BYTES: u64 = 1 << 20;

/// A write waits for others for this fraction of the time of a PUT, and at most for [`MAX_LINGER`].
const LINGER_DIVISOR: u32 = 10;
const MAX_LINGER: Duration = Duration::from_millis(8);

/// How long a failing bucket may delay the exit of a node.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The entries and items of one call, which go into one pack.
#[derive(Debug)]
struct QueuedWrite {
    inputs: Vec<PackInput>,
    arrived: Instant,
    done: oneshot::Sender<Result<(), Failure>>,
}

/// The writes that are in no pack yet. The callers' memory reservations bound them.
#[derive(Debug, Default)]
struct WriteQueue {
    writes: VecDeque<QueuedWrite>,
    bytes: u64,
    is_closed: bool,
}

/// The queue through which all items and index entries are written.
#[derive(Debug)]
pub(super) struct PackWriter {
    index: Arc<Index>,
    pub(super) pack_bytes: u64,
    queue: Mutex<WriteQueue>,
    queued: Notify,
    is_paused: watch::Sender<bool>,
}

impl PackWriter {
    pub(super) fn new(index: &Arc<Index>) -> Self {
        Self {
            index: Arc::clone(index),
            pack_bytes: PACK_BYTES.min(index.context.budget.writes.bytes() / 4),
            queue: Mutex::default(),
            queued: Notify::new(),
            is_paused: watch::Sender::default(),
        }
    }

    /// Pauses or resumes new writes while `space.rs` evicts from a full bucket. A write waits at
    /// most for the request deadline.
    pub(super) fn set_paused(&self, is_paused: bool) {
        self.is_paused.send_replace(is_paused);
    }

    /// Writes `inputs`, all or none. On return they are in the bucket, and in the local index of
    /// every node that could be reached. Without inputs, waits until this node has a series.
    ///
    /// # Errors
    /// If the bucket fails. The inputs may have been written.
    pub(super) async fn append(&self, inputs: Vec<PackInput>) -> Result<(), Failure> {
        if *self.is_paused.borrow() && !inputs.is_empty() {
            Box::pin(self.wait_for_space()).await;
        }
        let append = async {
            self.wait_for_checkpoint().await?;
            let (done, outcome) = oneshot::channel();
            {
                let mut queue = lock(&self.queue);
                if !queue.is_closed {
                    queue.bytes += inputs.iter().map(PackInput::len).sum::<u64>();
                    queue.writes.push_back(QueuedWrite { inputs, arrived: Instant::now(), done });
                } else {
                    drop(done);
                }
            }
            self.queued.notify_one();
            outcome.await.unwrap_or_else(|_| Err(Failure::unknown("the node is stopping")))
        };
        // A little longer than a request may take, so that the caller gets the request's own error.
        let deadline = self.index.context.settings.deadline * 11 / 10;
        let outcome = time::timeout(deadline, append).await;
        outcome
            .unwrap_or_else(|_| Err(Failure::unknown("the bucket did not take the write in time")))
    }

    async fn wait_for_space(&self) {
        let mut is_paused = self.is_paused.subscribe();
        let released = is_paused.wait_for(|is_paused| !is_paused).map(drop);
        // The write then gets the bucket's own refusal.
        let _still_full = time::timeout(self.index.context.settings.deadline, released).await;
    }

    /// Holds writes back while the index's tail exceeds its share of memory.
    async fn wait_for_checkpoint(&self) -> Result<(), Failure> {
        loop {
            let changed = self.index.changed.notified();
            if self.index.local().tail_len() <= self.index.max_tail_len {
                return Ok(());
            }
            if time::timeout(SYNC_LEASE, changed).await.is_err() && self.index.context.is_full() {
                return Err(Failure::Full("it takes no checkpoint of the index".to_owned()));
            }
        }
    }

    /// Writes packs until `stop` is requested and the queue is empty, or [`STOP_TIMEOUT`] has
    /// passed.
    pub(super) async fn run(&self, stop: &Stop) {
        tokio::select! {
            biased;
            () = self.write_series(stop) => {}
            // As after a crash, the series' registration in the bucket expires by itself. The
            // writes in flight were not acknowledged.
            () = stop.requested().then(|()| time::sleep(STOP_TIMEOUT)) => {}
        }
        self.set_paused(false);
        *lock(&self.queue) = WriteQueue { is_closed: true, ..WriteQueue::default() };
    }

    async fn write_series(&self, stop: &Stop) {
        loop {
            let began = Instant::now();
            // A stop does not interrupt this, or the series would stay open until it lapses.
            let opened = OwnSeries::open(&self.index).await;
            match &opened {
                Ok(series) => {
                    self.fill(series, stop).await;
                    series.end().await;
                }
                Err(failure) => {
                    for write in self.take(u64::MAX) {
                        let _caller_left = write.done.send(Err(failure.clone()));
                    }
                }
            }
            // The next series does not wait for a write, because a node without one gets no
            // announcements, and each of its lookups costs requests.
            let pause = async {
                time::sleep_until(began + SYNC_LEASE / 4).await;
                if opened.is_err() || stop.is_requested() {
                    let _idle = time::timeout(RENEW_EVERY / 2, self.wait_for_write()).await;
                }
            };
            if stop.until_requested(pause).await.is_none() {
                break;
            }
        }
    }

    async fn wait_for_write(&self) {
        while lock(&self.queue).writes.is_empty() {
            self.queued.notified().await;
        }
    }

    /// Writes packs to one series until a write fails, its registration expires, or the node stops.
    async fn fill(&self, series: &OwnSeries, stop: &Stop) {
        let mut registration = pin!(series.stay_registered());
        let mut in_flight = FuturesUnordered::new();
        let mut previous = None;
        let mut next = PackId { series: series.id, number: 0 };
        let mut is_stopping = false;
        loop {
            let due = self.due(in_flight.len());
            if due.is_some_and(|due| due <= Instant::now()) {
                if !series.is_usable() {
                    break;
                }
                let writes = self.take(self.pack_bytes);
                in_flight.extend(send(series, &mut next, writes, &mut previous));
                continue;
            }
            if is_stopping && due.is_none() && in_flight.is_empty() {
                return;
            }
            tokio::select! {
                biased;
                Some(is_written) = in_flight.next() => if !is_written { break },
                () = self.queued.notified() => {}
                () = time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
                () = &mut registration => break,
                () = stop.requested(), if !is_stopping => is_stopping = true,
            }
        }
        in_flight.count().await;
    }

    /// When the next pack begins, if `in_flight` packs are being written. `None` if the queue is
    /// empty, or an upload has to end first.
    fn due(&self, in_flight: usize) -> Option<Instant> {
        let queue = lock(&self.queue);
        let first = queue.writes.front()?.arrived;
        if queue.bytes >= self.pack_bytes {
            return (in_flight < MAX_PACKS_IN_FLIGHT).then_some(first);
        }
        let put_time = self.index.context.write_hedger.median();
        let worth_bytes = (put_time.as_millis() as u64 * BYTES_PER_MS).max(MIN_SECOND_PACK_BYTES);
        if in_flight == 1 && queue.bytes >= worth_bytes {
            return Some(first);
        }
        let linger = (put_time / LINGER_DIVISOR).min(MAX_LINGER);
        // Timers have a resolution of a millisecond.
        (in_flight == 0).then(|| first + Duration::from_millis(linger.as_millis() as u64))
    }

    /// Takes the oldest writes until they have `bytes`. Drops those whose callers have left.
    fn take(&self, bytes: u64) -> Vec<QueuedWrite> {
        let mut queue = lock(&self.queue);
        let mut taken = Vec::new();
        let mut taken_bytes = 0;
        while taken_bytes < bytes
            && let Some(write) = queue.writes.pop_front()
        {
            let len: u64 = write.inputs.iter().map(PackInput::len).sum();
            queue.bytes -= len;
            if !write.done.is_closed() {
                taken_bytes += len;
                taken.push(write);
            }
        }
        taken
    }
}

/// Assembles writes into the pack `next`. The future uploads it, waits for the `previous` pack,
/// acknowledges the writes, and returns whether they succeeded. `None` if there is nothing to
/// upload.
fn send<'a>(
    series: &'a OwnSeries,
    next: &mut PackId,
    writes: Vec<QueuedWrite>,
    previous: &mut Option<oneshot::Receiver<Result<(), Failure>>>,
) -> Option<BoxFuture<'a, bool>> {
    let (inputs, mut waiters): (Vec<_>, Vec<_>) =
        writes.into_iter().map(|write| (write.inputs, write.done)).unzip();
    let inputs: Vec<_> = inputs.into_iter().flatten().collect();
    if inputs.is_empty() {
        waiters.into_iter().for_each(|waiter| _ = waiter.send(Ok(())));
        return None;
    }
    let pack = Pack::assemble(*next, inputs);
    next.number += 1;
    let (done, outcome) = oneshot::channel();
    waiters.push(done);
    let previous = previous.replace(outcome);
    let write = async move {
        let head = series.write(pack).await?;
        if let Some(previous) = previous {
            previous.await.unwrap_or_else(|_| Err(Failure::unknown("the node is stopping")))?;
        }
        series.publish(head).await
    };
    let acknowledge = |outcome: Result<(), Failure>| {
        waiters.into_iter().for_each(|waiter| _ = waiter.send(outcome.clone()));
        outcome.is_ok()
    };
    Some(write.map(acknowledge).boxed())
}
