//! Asks one node about its pending entries. One call is in flight, while the questions for the next one accumulate.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bbb_lifecycle::TaskGroup;
use bbb_membership::MemberId;
use bbb_sync::Breaker;
use bbb_tiers::PendingSince;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout},
};

use super::copy_sender::CopySender;
use crate::{Connections, Peer, proto};

/// A call has fewer than twice as many keys, which is below the service's limit of 1 MiB with the longest names.
pub(super) const MAX_KEYS_PER_QUESTION: usize = 1024;

/// The most questions that wait for the next call. Further callers wait for a place.
const MAX_QUEUED_QUESTIONS: usize = 4096;

/// The answer to one question.
pub(super) struct Answer {
    /// The positions of the pending keys in the question, each with how long it has been pending.
    pub(super) found: Vec<(usize, PendingSince)>,
    /// The generation of the node that answered.
    pub(super) generation: u64,
}

struct PendingQuery {
    keys: Arc<[proto::PendingKey]>,
    /// Dropped if the call fails.
    answer: oneshot::Sender<Answer>,
}

/// Another node with `--write_back`. Its task ends when this is dropped.
pub(crate) struct Writer {
    pub(crate) copies: CopySender,
    id: MemberId,
    questions: mpsc::Sender<PendingQuery>,
    /// Not the peer's usual breaker, which opens after timeouts short enough to hit a node that is merely busy.
    breaker: Arc<Breaker>,
    within: Duration,
    has_finished: Arc<AtomicBool>,
}

impl Writer {
    pub(super) fn start(connections: &Connections, id: &MemberId, group: &TaskGroup) -> Self {
        // On the shared connection, a question could queue behind calls that wait for its answer.
        let peer = connections.connect(id);
        let within = connections.bounds().pending;
        let (questions, queue) = mpsc::channel(MAX_QUEUED_QUESTIONS);
        let has_finished = Arc::new(AtomicBool::new(false));
        let calls = send_all(peer, queue, within, Arc::clone(&has_finished));
        group.spawn_until_stop("pending lookups", calls);
        let copies = CopySender::new(connections, id);
        Self { copies, id: id.clone(), questions, breaker: Arc::default(), within, has_finished }
    }

    pub(crate) const fn id(&self) -> &MemberId {
        &self.id
    }

    /// Whether the node last answered that it is no writer any more: nothing is pending there, and nothing will be.
    pub(super) fn has_finished(&self) -> bool {
        self.has_finished.load(Ordering::Relaxed)
    }

    /// Returns the answer of a call that begins after this one, or `None` if the node fails or has just failed.
    pub(super) async fn query(&self, keys: &Arc<[proto::PendingKey]>) -> Option<Answer> {
        let permit = self.breaker.enter(Instant::now())?;
        let (answer, answered) = oneshot::channel();
        let response = async {
            self.questions.send(PendingQuery { keys: Arc::clone(keys), answer }).await.ok()?;
            answered.await.ok()
        };
        let found = timeout(self.within, response).await.ok().flatten();
        if found.is_some() {
            permit.answered();
        } else {
            permit.failed(Instant::now());
        }
        found
    }
}

async fn send_all(
    peer: Peer,
    mut queue: mpsc::Receiver<PendingQuery>,
    within: Duration,
    has_finished: Arc<AtomicBool>,
) {
    while let Some(first) = queue.recv().await {
        let mut keys = first.keys.to_vec();
        let mut batch = vec![first];
        while keys.len() < MAX_KEYS_PER_QUESTION
            && let Ok(question) = queue.try_recv()
        {
            keys.extend_from_slice(&question.keys);
            batch.push(question);
        }
        if batch.iter().all(|question| question.answer.is_closed()) {
            continue;
        }
        let request = proto::FindPendingRequest { keys };
        match peer.call(peer.enter_anyway(), "/bbb.peer.v1.Node/FindPending", request, within).await
        {
            Ok(proto::FindPendingResponse { found, is_writer, generation }) => {
                has_finished.store(!is_writer, Ordering::Relaxed);
                distribute(found, generation, batch);
            }
            Err(error) => {
                tracing::debug!(?peer, %error, "Failed to ask a node for its pending entries");
            }
        }
    }
}

/// Gives each question its part of the answer.
fn distribute(mut found: Vec<proto::FoundPending>, generation: u64, batch: Vec<PendingQuery>) {
    found.sort_unstable_by_key(|found| found.index);
    let mut found = found.into_iter().peekable();
    let mut start = 0;
    for PendingQuery { keys, answer } in batch {
        let end = start + keys.len();
        let part = std::iter::from_fn(|| found.next_if(|found| (found.index as usize) < end));
        let part = part.map(|proto::FoundPending { index, age_us, copy_age_us }| {
            let since = match (age_us, copy_age_us) {
                (Some(age_us), _) => PendingSince::Recently(Duration::from_micros(age_us)),
                (None, Some(age_us)) => PendingSince::Copied(Duration::from_micros(age_us)),
                (None, None) => PendingSince::Long,
            };
            (index as usize - start, since)
        });
        // The caller may have stopped waiting.
        let _left = answer.send(Answer { found: part.collect(), generation });
        start = end;
    }
}
