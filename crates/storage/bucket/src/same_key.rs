//! Concurrent writes to one key, which Cloudflare R2 and Google Cloud Storage limit to one a second.
//!
//! Within a node, [`MergedWrites`] sends one write of a key at a time, for all callers that wait. Between nodes,
//! [`Store::put_shared`] lets another node's write stand for a write that the server turned away.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use bbb_sync::lock;
use object_store::{ObjectStoreExt as _, PutPayload, path::Path};
use tokio::{sync::Semaphore, time};

use super::{
    existence_cache::ObjectId,
    keys::ObjectKind,
    retry::{Failure, cause},
    stats::Request,
    store::Store,
    wire::ServerFault,
};

/// The keys that are being written. The callers' memory reservations bound their number.
#[derive(Debug, Default)]
pub(super) struct MergedWrites(Mutex<HashMap<ObjectId, Arc<KeyWrites>>>);

/// The writes of one key, numbered in the order of their arrival.
#[derive(Debug)]
struct KeyWrites {
    sending: Semaphore,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    callers: usize,
    last_number: u64,
    last_object: PutPayload,
    /// The outcome of all writes up to a number.
    outcome: Option<(u64, Result<(), Failure>)>,
}

/// One caller's write. The last one of a key removes the key from the table.
struct QueuedWrite<'a> {
    table: &'a MergedWrites,
    id: ObjectId,
    number: u64,
    writes: Arc<KeyWrites>,
}

impl MergedWrites {
    /// Has `send` write `object`, unless another call makes that unnecessary.
    ///
    /// All objects of a blob are equal, so any write that succeeds serves all waiting callers. Of the results that
    /// wait, only the last is sent. No reader can tell that from sending them one after the other.
    pub(super) async fn write<F: Future<Output = Result<(), Failure>>>(
        &self,
        kind: ObjectKind,
        key: &Path,
        object: PutPayload,
        deadline: Duration,
        send: impl FnOnce(PutPayload) -> F,
    ) -> Result<(), Failure> {
        let queued = self.join(ObjectId::of(key), object);
        let writes = &queued.writes;
        let is_first = queued.number == 1;
        let written = async {
            // The semaphore is never closed.
            let _permit = writes.sending.acquire().await;
            let (number, object) = {
                let state = lock(&writes.state);
                match &state.outcome {
                    Some((up_to, outcome)) if *up_to >= queued.number => return outcome.clone(),
                    _ => (state.last_number, state.last_object.clone()),
                }
            };
            let outcome = send(object).await;
            let mut state = lock(&writes.state);
            let serves_all = kind == ObjectKind::Blob && outcome.is_ok();
            let up_to = if serves_all { state.last_number } else { number };
            state.outcome = Some((up_to, outcome.clone()));
            outcome
        };
        // The first caller waits for no other, and the requests of `send` have their own deadlines.
        if is_first {
            return written.await;
        }
        time::timeout(deadline, written).await.unwrap_or_else(|_| {
            Err(Failure::unknown("earlier writes of the same key have used up the time"))
        })
    }

    fn join(&self, id: ObjectId, object: PutPayload) -> QueuedWrite<'_> {
        let mut table = lock(&self.0);
        let writes = table.entry(id).or_insert_with(|| {
            Arc::new(KeyWrites { sending: Semaphore::new(1), state: Mutex::default() })
        });
        let mut state = lock(&writes.state);
        state.callers += 1;
        state.last_number += 1;
        state.last_object = object;
        let writes = Arc::clone(writes);
        QueuedWrite { table: self, id, number: state.last_number, writes }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        lock(&self.0).is_empty()
    }
}

impl Drop for QueuedWrite<'_> {
    fn drop(&mut self) {
        let mut table = lock(&self.table.0);
        let mut state = lock(&self.writes.state);
        state.callers -= 1;
        if state.callers == 0 {
            table.remove(&self.id);
        }
    }
}

impl Store {
    /// Writes an object that other nodes may be writing too, with equivalent content.
    ///
    /// After the answer 429, it looks at the object before each retry. If the object has been written since the first
    /// look, it is as new as this write would have made it.
    pub(super) async fn put_shared(&self, key: &Path, object: PutPayload) -> Result<(), Failure> {
        let objects = &self.objects.store;
        let first_look = OnceLock::new();
        let attempt = || async {
            let Err(error) = objects.put(key, object.clone()).await else { return Ok(()) };
            if cause::<ServerFault>(&error).is_none_or(|fault| fault.status != 429) {
                return Err(error);
            }
            self.counters.request(Request::Head);
            let modified = match objects.head(key).await {
                Ok(meta) => Some(meta.last_modified),
                Err(object_store::Error::NotFound { .. }) => None,
                Err(_) => return Err(error),
            };
            // `None`, no object, is less than any time.
            if modified > *first_look.get_or_init(|| modified) { Ok(()) } else { Err(error) }
        };
        self.upload(Request::Put, object.content_length() as u64, attempt).await
    }
}
