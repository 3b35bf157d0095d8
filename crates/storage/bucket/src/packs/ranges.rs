//! Reads small blobs from packs. Reads of one pack that wait at the same time share requests.
//!
//! The first read of a pack is sent at once. Those that arrive before its answer are sent together after it.

use std::{
    collections::{HashMap, hash_map},
    mem,
    ops::Range,
    sync::{Arc, Mutex},
};

use bbb_sync::lock;
use bytes::Bytes;
use futures::future::join_all;
use tokio::sync::{Semaphore, oneshot};

use super::{
    context::Context,
    entry::{Location, PackId},
    pack::slice,
};
use crate::retry::Failure;

/// Two items share a request if at most this lies between them. It takes less time to transfer than a request to answer.
const MAX_GAP_BYTES: u64 = 512 << 10;

/// A request has at most this size, or half of the memory for reads.
const MAX_RANGE_BYTES: u64 = 8 << 20;

/// Larger items gain little from sharing a request, and do not wait for one.
const MAX_SHARED_BYTES: u32 = 256 << 10;

/// Half of the store's limit on requests, so that lookups and writes never wait behind these reads.
const MAX_REQUESTS: usize = 128;

type Waiter = (Location, oneshot::Sender<Result<Bytes, Failure>>);

/// The reads of small blobs.
#[derive(Debug)]
pub(super) struct Ranges {
    context: Arc<Context>,
    /// The reads that wait for the next request. A pack has an entry while a task reads from it.
    waiting: Mutex<HashMap<PackId, Vec<Waiter>>>,
    permits: Semaphore,
}

impl Ranges {
    pub(super) fn new(context: &Arc<Context>) -> Arc<Self> {
        let permits = Semaphore::new(MAX_REQUESTS);
        Arc::new(Self { context: Arc::clone(context), waiting: Mutex::default(), permits })
    }

    /// Reads an item. Returns fewer bytes if the pack is too short.
    pub(super) async fn read(self: &Arc<Self>, location: Location) -> Result<Bytes, Failure> {
        if location.len > MAX_SHARED_BYTES {
            return Ok(self.get(location.pack, location.range()).await?.0);
        }
        let (answer, answered) = oneshot::channel();
        let is_first = match lock(&self.waiting).entry(location.pack) {
            hash_map::Entry::Occupied(mut waiters) => {
                waiters.get_mut().push((location, answer));
                false
            }
            hash_map::Entry::Vacant(free) => {
                free.insert(vec![(location, answer)]);
                true
            }
        };
        if is_first {
            self.context.group.spawn("pack reads", Arc::clone(self).serve(location.pack));
        }
        answered.await.unwrap_or_else(|_| Err(Failure::unknown("the node is stopping")))
    }

    async fn serve(self: Arc<Self>, pack: PackId) {
        let max_bytes = MAX_RANGE_BYTES.min(self.context.budget.reads.bytes() / 2);
        while let Some(mut waiters) = self.take(pack) {
            waiters.retain(|(_, answer)| !answer.is_closed());
            waiters.sort_by_key(|(location, _)| *location);
            let mut requests: Vec<(Range<u64>, Vec<Waiter>)> = Vec::new();
            for waiter in waiters {
                let wanted = waiter.0.range();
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
            let requests = requests.into_iter();
            join_all(requests.map(|(range, waiters)| self.answer(pack, range, waiters))).await;
        }
    }

    /// Takes the waiting reads of a pack. If there are none, its task must end.
    fn take(&self, pack: PackId) -> Option<Vec<Waiter>> {
        let mut waiting = lock(&self.waiting);
        let waiters = mem::take(waiting.get_mut(&pack)?);
        if waiters.is_empty() {
            waiting.remove(&pack);
            return None;
        }
        Some(waiters)
    }

    async fn answer(&self, pack: PackId, range: Range<u64>, waiters: Vec<Waiter>) {
        let start = range.start;
        let outcome = self.get(pack, range).await;
        for (location, answer) in waiters {
            // A copy, because a slice would keep the whole range in memory.
            let item = outcome.as_ref().map_err(Failure::clone).map(|(bytes, _)| {
                Bytes::copy_from_slice(slice(bytes, start, location).unwrap_or_default())
            });
            let _caller_left = answer.send(item);
        }
    }

    async fn get(
        &self,
        pack: PackId,
        range: Range<u64>,
    ) -> Result<(Bytes, bbb_sync::Reservation), Failure> {
        let memory = self.context.budget.reads.take(range.end - range.start).await;
        let memory = memory.map_err(|error| Failure::unknown(error.to_string()))?;
        // The semaphore is never closed.
        let _permit = self.permits.acquire().await;
        Ok((self.context.get(&self.context.names.pack(pack), range).await?, memory))
    }
}
