//! Coalesces concurrent writes to one key, because Cloudflare R2 and Google Cloud Storage allow
//! only one a second.
//!
//! Within a node, [`MergedWrites`] sends one write of a key at a time, for all callers that wait.
//! Between nodes, `BucketClient::put_shared` lets another node's write stand for a write that the
//! server turned away.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_bucket_client::retry::Failure;
use bbb_bucket_layout::keys::ObjectKind;
use bbb_sync::lock;
use object_store::{PutPayload, path::Path};
use tokio::{sync::Semaphore, time};

use super::existence_cache::ObjectId;

/// The keys that are being written. The callers' memory reservations bound their number.
#[derive(Debug, Default)]
pub(super) struct MergedWrites(Mutex<HashMap<ObjectId, Arc<KeyWrites>>>);

/// The writes of one key, numbered in the order of their arrival.
#[derive(Debug)]
struct KeyWrites {
    sending: Semaphore,
    state: Mutex<KeyState>,
}

#[derive(Debug, Default)]
struct KeyState {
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
    /// All objects of a blob are equal, so any write that succeeds serves all waiting callers. Of
    /// several waiting writes of a record, only the last is sent, since it would overwrite the
    /// others anyway.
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
