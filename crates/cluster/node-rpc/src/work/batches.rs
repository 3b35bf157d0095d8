//! Carries the scheduler's message channels over gRPC streams between nodes, for `client.rs` and
//! `server.rs`.
//!
//! Items that are ready at the same time share one message of bounded size. Batching never waits
//! for more items.

use bbb_lifecycle::Stop;
use bbb_scheduler::{
    DiscardedExecution, End, Failure, FromWorker, OperationState, Stage, Submission, ToWorker,
};
use bbb_work_wire::{Malformed, Read, Write as _, outcome_bytes, proto, read};
use bytes::Bytes;
use futures::{Stream, stream};
use tokio::sync::mpsc;
use tonic::Streaming;

use super::{FromScheduler, ToScheduler};

/// Maximum number of items per message.
const MAX_ITEMS: usize = 256;

/// A message takes no further items once it has about this size.
pub(super) const MAX_BYTES: usize = 1 << 20;

/// The estimated size of an item without its payload.
const ITEM_BYTES: usize = 512;

/// The estimated size of an item that carries little more than an id.
const SMALL_ITEM_BYTES: usize = 32;
/// The largest accepted message. Covers [`MAX_BYTES`] plus the largest result.
pub(super) const MAX_MESSAGE_BYTES: usize = 32 << 20;

/// An item of a stream that is sent in batches.
pub(super) trait StreamItem: Sized + Send + 'static {
    /// The protobuf message that carries a batch.
    type Message: Default + Send + 'static;

    /// The heartbeat, which is encoded as an empty message.
    const HEARTBEAT: Self;

    /// The estimated encoded size.
    fn bytes(&self) -> usize;

    fn append_to(self, message: &mut Self::Message);

    fn from_message(message: Self::Message) -> Result<Vec<Self>, Malformed>;
}

/// Batches the items of a channel into messages.
pub(super) fn encode_batches<W: StreamItem>(
    items: mpsc::Receiver<W>,
) -> impl Stream<Item = W::Message> {
    stream::unfold(items, |mut items| async move {
        let first = items.recv().await?;
        let mut message = W::Message::default();
        let mut count = 1;
        let mut bytes = first.bytes();
        first.append_to(&mut message);
        while count < MAX_ITEMS
            && bytes < MAX_BYTES
            && let Ok(item) = items.try_recv()
        {
            count += 1;
            bytes += item.bytes();
            item.append_to(&mut message);
        }
        Some((message, items))
    })
}

/// Decodes messages into a channel until either side closes or a message is malformed.
pub(super) async fn decode_batches<W: StreamItem>(
    mut messages: Streaming<W::Message>,
    items: mpsc::Sender<W>,
    stop: Stop,
) {
    loop {
        let message = tokio::select! {
            biased;
            () = stop.requested() => return,
            () = items.closed() => return,
            message = messages.message() => message,
        };
        let Ok(Some(message)) = message else { return };
        let batch = match W::from_message(message) {
            Ok(batch) => batch,
            Err(malformed) => {
                tracing::warn!(
                    id = "peer_message_malformed", error = %malformed,
                    "Malformed message from a peer; closing the stream. Check that all nodes run the same version; if they do, please report this bug"
                );
                return;
            }
        };
        for item in if batch.is_empty() { vec![W::HEARTBEAT] } else { batch } {
            let sent = tokio::select! {
                biased;
                () = stop.requested() => return,
                sent = items.send(item) => sent,
            };
            if sent.is_err() {
                return;
            }
        }
    }
}

fn read_all<T: Read<M>, M>(messages: Vec<M>) -> Result<Vec<T>, Malformed> {
    messages.into_iter().map(read).collect()
}

/// The estimated encoded size of an operation's state.
pub(super) fn state_bytes(state: &OperationState) -> usize {
    let end = match &state.stage {
        Stage::Completed { end: End::Decided(response), .. } => response.len(),
        Stage::Completed { end: End::Failed(failure), .. } => match failure {
            Failure::Unsatisfiable(why) | Failure::Cancelled(why) => why.len(),
            Failure::Attempts(history) => history.0.iter().map(String::len).sum(),
            Failure::Starved(_) | Failure::NotStarted => 0,
        },
        Stage::Queued(_) | Stage::Executing { .. } => 0,
    };
    ITEM_BYTES
        + state.invocation.len()
        + state.description.text_bytes()
        + end
        + discarded_bytes(&state.discarded_executions)
}

fn discarded_bytes(executions: &[DiscardedExecution]) -> usize {
    executions.iter().map(|discarded| ITEM_BYTES + discarded.reason.len()).sum()
}

/// The estimated encoded size of a submission. Clients control it, and an oversized message would
/// lose the whole batch.
pub(super) fn submission_bytes(submission: &Submission) -> usize {
    const PROPERTY_BYTES: usize = 16;
    let requirement = submission.requirement.iter();
    let requirement = requirement.map(|(name, value)| PROPERTY_BYTES + name.len() + value.len());
    2 * ITEM_BYTES
        + submission.invocation.len()
        + submission.description.text_bytes()
        + requirement.sum::<usize>()
        + submission.known.as_ref().map_or(0, |known| discarded_bytes(&known.discarded_executions))
        + submission.blobs.all().iter().map(Bytes::len).sum::<usize>()
}

impl StreamItem for ToScheduler {
    type Message = proto::NodeSays;
    const HEARTBEAT: Self = Self::Alive;

    fn bytes(&self) -> usize {
        match self {
            Self::Submit(submission) => submission_bytes(submission),
            _ => SMALL_ITEM_BYTES,
        }
    }

    fn append_to(self, message: &mut proto::NodeSays) {
        message.sayings.extend(self.write());
    }

    fn from_message(message: proto::NodeSays) -> Result<Vec<Self>, Malformed> {
        read_all(message.sayings)
    }
}

impl StreamItem for FromScheduler {
    type Message = proto::SchedulerSays;
    const HEARTBEAT: Self = Self::Alive;

    fn bytes(&self) -> usize {
        match self {
            Self::State(_, state) => state_bytes(state),
            _ => SMALL_ITEM_BYTES,
        }
    }

    fn append_to(self, message: &mut proto::SchedulerSays) {
        message.sayings.extend(self.write());
    }

    fn from_message(message: proto::SchedulerSays) -> Result<Vec<Self>, Malformed> {
        read_all(message.sayings)
    }
}

impl StreamItem for FromWorker {
    type Message = proto::WorkerSays;
    const HEARTBEAT: Self = Self::Alive;

    fn bytes(&self) -> usize {
        match self {
            Self::Done(_, outcome) => ITEM_BYTES + outcome_bytes(outcome),
            Self::Runners(runners) => ITEM_BYTES * (1 + runners.len()),
            _ => SMALL_ITEM_BYTES,
        }
    }

    fn append_to(self, message: &mut proto::WorkerSays) {
        message.reports.extend(self.write());
    }

    fn from_message(message: proto::WorkerSays) -> Result<Vec<Self>, Malformed> {
        read_all(message.reports)
    }
}

impl StreamItem for ToWorker {
    type Message = proto::Orders;
    const HEARTBEAT: Self = Self::Alive;

    fn bytes(&self) -> usize {
        match self {
            Self::Run(_, task) | Self::Probe(_, task) | Self::Warm(task) => {
                submission_bytes(&task.submission)
            }
            _ => SMALL_ITEM_BYTES,
        }
    }

    fn append_to(self, message: &mut proto::Orders) {
        message.orders.extend(self.write());
    }

    fn from_message(message: proto::Orders) -> Result<Vec<Self>, Malformed> {
        read_all(message.orders)
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::SystemTime};

    use bbb_digest::{Digest, Function};
    use bbb_scheduler::{ActionKey, AttemptId, KnownOperation, OperationId, Task};
    use futures::StreamExt as _;
    use prost::Message as _;

    use super::*;

    /// Packs `count` equal items, checks that none is lost, and returns the message sizes.
    async fn sizes<W: StreamItem>(item: impl Fn() -> W, count: usize) -> Vec<usize>
    where
        W::Message: prost::Message,
    {
        let (to, items) = mpsc::channel(count);
        for _ in 0..count {
            to.try_send(item()).ok().unwrap();
        }
        drop(to);
        let messages: Vec<_> = encode_batches(items).collect().await;
        let sizes = messages.iter().map(|message| message.encoded_len()).collect();
        let taken = messages.into_iter().map(|message| W::from_message(message).unwrap().len());
        assert_eq!(taken.sum::<usize>(), count);
        sizes
    }

    #[tokio::test]
    async fn large_items_do_not_make_oversized_messages() {
        let large = "x".repeat(MAX_BYTES);
        let key = ActionKey::new(Default::default(), Digest::of(Function::Sha256, b"a"));
        let submit = || {
            let known = KnownOperation {
                id: OperationId(1),
                queued_at: SystemTime::UNIX_EPOCH,
                assigned_worker: None,
                attempts: Vec::new(),
                execution: None,
                discarded_executions: Vec::new(),
            };
            let requirement = [("a".to_owned(), large.clone())].into_iter().collect();
            let known = Some(Box::new(known));
            let submission = Submission { requirement, known, ..Submission::of(key.clone()) };
            ToScheduler::Submit(Box::new(submission))
        };
        let refused = || {
            let end = End::Failed(Failure::Unsatisfiable(large.as_str().into()));
            let state = OperationState {
                id: OperationId(1),
                key: Arc::new(key.clone()),
                invocation: "".into(),
                description: Default::default(),
                priority: 0,
                queued_at: SystemTime::UNIX_EPOCH,
                drains: 0,
                discarded_executions: Vec::new(),
                estimate: None,
                stage: Stage::Completed { at: SystemTime::UNIX_EPOCH, end },
            };
            FromScheduler::State(OperationId(1), Arc::new(state))
        };
        let warm = || {
            let requirement = [("a".to_owned(), large.clone())].into_iter().collect();
            ToWorker::Warm(Box::new(Task {
                operation: OperationId(1),
                submission: Submission { requirement, ..Submission::of(key.clone()) },
                queued_at: SystemTime::UNIX_EPOCH,
                attempt: 1,
                attempt_id: AttemptId(1),
            }))
        };
        for sizes in [sizes(submit, 5).await, sizes(refused, 5).await, sizes(warm, 5).await] {
            assert!(sizes.iter().all(|bytes| *bytes <= 2 * MAX_BYTES + ITEM_BYTES), "{sizes:?}");
        }
        assert_eq!(sizes(|| ToScheduler::Watch(OperationId(1)), 2 * MAX_ITEMS).await.len(), 2);
    }
}
