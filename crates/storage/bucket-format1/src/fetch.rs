//! Downloads a byte range of an object for `read.rs`, with parallel range requests that read ahead.
//! Bytes are returned in order, and buffers count against the memory budget.

use std::{collections::VecDeque, future::Future, ops::Range, pin::pin, sync::Arc};

use bbb_bucket_client::{
    budget::BufferBudget,
    retry::Failure,
    store::{BucketClient, ReadRange},
};
use bbb_sync::Reservation;
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesOrdered};
use object_store::path::Path;

/// How much is read by one request.
const RANGE_BYTES: u64 = 8 << 20;

/// The most ranges per reader that are in flight or waiting to be consumed.
const MAX_AHEAD: usize = 4;

/// Why a range could not be read.
#[derive(Debug)]
pub(super) enum RangeError {
    /// No memory became free in time.
    Memory(bbb_store::Error),
    /// The request failed.
    Bucket(Failure),
}

/// Downloaded bytes and their memory reservation.
#[derive(Debug)]
pub(super) struct FetchedRange {
    pub(super) bytes: Bytes,
    pub(super) _memory: Option<Reservation>,
}

type RangeResult = Result<FetchedRange, RangeError>;

/// A download in progress.
pub(super) struct RangeDownload {
    store: Arc<BucketClient>,
    budget: Arc<BufferBudget>,
    key: Path,
    e_tag: Option<String>,
    /// The bytes that are not requested yet.
    rest: Range<u64>,
    in_flight: FuturesOrdered<BoxFuture<'static, RangeResult>>,
    received: VecDeque<RangeResult>,
}

impl RangeDownload {
    /// Prepares to read `range`. Requests fail if the object no longer has `e_tag`.
    pub(super) fn new(
        store: &Arc<BucketClient>,
        budget: &Arc<BufferBudget>,
        key: &Path,
        e_tag: Option<String>,
        range: Range<u64>,
    ) -> Self {
        Self {
            store: Arc::clone(store),
            budget: Arc::clone(budget),
            key: key.clone(),
            e_tag,
            rest: range,
            in_flight: FuturesOrdered::new(),
            received: VecDeque::new(),
        }
    }

    /// Returns the next bytes, or `None` at the end.
    pub(super) async fn next(&mut self) -> Option<RangeResult> {
        self.read_ahead();
        match self.received.pop_front() {
            Some(range) => Some(range),
            None => self.in_flight.next().await,
        }
    }

    /// Runs `work` while the download continues.
    pub(super) async fn while_reading<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            self.read_ahead();
            if self.in_flight.is_empty() {
                return work.await;
            }
            tokio::select! {
                biased;
                done = &mut work => return done,
                Some(range) = self.in_flight.next() => self.received.push_back(range),
            }
        }
    }

    /// Starts more requests as memory allows. Only the range that is needed next waits for memory,
    /// so that readers cannot deadlock.
    fn read_ahead(&mut self) {
        while self.in_flight.len() + self.received.len() < MAX_AHEAD && !self.rest.is_empty() {
            let len = RANGE_BYTES.min(self.budget.ranges.bytes() / 2).max(1 << 20);
            let end = self.rest.end.min(self.rest.start + len);
            let range = self.rest.start..end;
            let is_next = self.in_flight.is_empty() && self.received.is_empty();
            let memory = self.budget.ranges.try_take_ahead(end - range.start);
            if memory.is_none() && !is_next {
                return;
            }
            self.rest.start = end;
            self.in_flight.push_back(self.fetch(range, memory));
        }
    }

    /// Requests a range. If `memory` is `None`, it first waits for a reservation.
    fn fetch(
        &self,
        range: Range<u64>,
        memory: Option<Reservation>,
    ) -> BoxFuture<'static, RangeResult> {
        let store = Arc::clone(&self.store);
        let budget = Arc::clone(&self.budget);
        let key = self.key.clone();
        let e_tag = self.e_tag.clone();
        async move {
            let len = range.end - range.start;
            let memory = match memory {
                Some(memory) => memory,
                None => budget.ranges.take(len).await.map_err(RangeError::Memory)?,
            };
            let fetched = store.get(&key, ReadRange::Range(range), len, e_tag.as_deref()).await;
            let bytes = fetched.map_err(RangeError::Bucket)?.bytes;
            Ok(FetchedRange { bytes, _memory: Some(memory) })
        }
        .boxed()
    }
}
