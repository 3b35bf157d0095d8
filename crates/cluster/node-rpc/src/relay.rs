//! Fans out announcements (`announcements.rs`) on behalf of other nodes. It batches the
//! announcements of many senders into rounds of one call per recipient, so that in a large cluster
//! a write costs a few calls and not one per member.
//!
//! Relaying is only an optimisation. The relay reports which nodes it has reached, and the sender
//! calls the others directly.

use std::{
    collections::BTreeSet,
    mem,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_sync::{SingleFlight, lock};
use futures::{StreamExt as _, stream::FuturesUnordered};
use prost::Message as _;
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    announcements::{Subscribers, is_relayed},
    proto::AnnounceRequest,
    wire::MAX_REQUEST_BYTES,
};

/// The bounds of one round. Further announcements are not relayed, so their senders call the
/// recipients directly. A round is one message, half of which is left for the fields around the
/// counted bytes.
const MAX_ROUND_BYTES: usize = MAX_REQUEST_BYTES / 2;
const MAX_ROUND_ANNOUNCEMENTS: usize = 4096;

/// Each call of a round delays the next round by this much. An announcement that finds the relay
/// idle does not wait.
const PAUSE_PER_CALL: Duration = Duration::from_millis(2);

/// Batches and forwards other nodes' announcements.
pub(crate) struct Relay {
    subscribers: Arc<Subscribers>,
    /// The round that is collecting announcements, and has not been sent yet.
    next: Mutex<Round>,
    /// The rounds in flight, by number. Each yields the recipients that it has reached.
    rounds: SingleFlight<u64, Vec<u64>>,
}

#[derive(Default)]
struct Round {
    number: u64,
    not_before: Option<Instant>,
    announcements: Vec<AnnounceRequest>,
    bytes: usize,
    /// The recipients, by the IDs of their pack series. Each gets all announcements of the round.
    recipients: BTreeSet<u64>,
}

impl Relay {
    pub(crate) fn new(subscribers: Arc<Subscribers>) -> Arc<Self> {
        Arc::new(Self { subscribers, next: Mutex::default(), rounds: SingleFlight::default() })
    }

    /// Relays an announcement. Returns the series of the nodes that have taken it.
    pub(crate) async fn forward(self: &Arc<Self>, request: AnnounceRequest) -> Vec<u64> {
        let AnnounceRequest { position, head, pending, relay_to, .. } = request;
        let announcement = AnnounceRequest { position, head, pending, ..Default::default() };
        if relay_to.is_empty() || !is_relayed(&announcement) {
            return Vec::new();
        }
        let round = {
            let mut next = lock(&self.next);
            // Under the lock, so that this joins the round that gets its announcement.
            let (round, is_joined) =
                self.rounds.join_or_start(next.number, Arc::clone(self).run_round());
            if !is_joined {
                // The senders of any announcements left in this round have cancelled their calls.
                *next =
                    Round { number: next.number, not_before: next.not_before, ..Round::default() };
            }
            if next.bytes > MAX_ROUND_BYTES || next.announcements.len() >= MAX_ROUND_ANNOUNCEMENTS {
                return Vec::new();
            }
            next.bytes += announcement.encoded_len();
            next.announcements.push(announcement);
            next.recipients.extend(relay_to.iter().take(Subscribers::MAX_GROUP));
            round
        };
        let mut reached = round.await;
        reached.retain(|series| relay_to.contains(series));
        reached
    }

    async fn run_round(self: Arc<Self>) -> Vec<u64> {
        let not_before = lock(&self.next).not_before;
        if let Some(time) = not_before {
            sleep_until(time).await;
        }
        let Round { announcements, recipients, .. } = {
            let mut next = lock(&self.next);
            let not_before = Some(Instant::now() + PAUSE_PER_CALL * next.recipients.len() as u32);
            let following = Round { number: next.number + 1, not_before, ..Round::default() };
            mem::replace(&mut *next, following)
        };
        let request = AnnounceRequest { relayed: announcements, ..Default::default() };
        let calls = FuturesUnordered::new();
        for (node, series) in self.subscribers.writers_of(|series| recipients.contains(&series)) {
            let subscribers = Arc::clone(&self.subscribers);
            let request = request.clone();
            calls.push(async move { subscribers.send(&node, request).await.ok().map(|_| series) });
        }
        // The senders must have time left to call a slow recipient themselves.
        let answers = calls.take_until(sleep(self.subscribers.call_timeout() / 2));
        answers.filter_map(std::future::ready).collect().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{announcements::MAX_RELAYED_BYTES, proto::Position};

    #[test]
    fn the_largest_round_fits_in_a_message() {
        let announcement = |head_bytes| AnnounceRequest {
            position: Some(Position { series: u64::MAX, end: u32::MAX }),
            head: vec![0; head_bytes].into(),
            ..Default::default()
        };
        let small = announcement(MAX_ROUND_BYTES / MAX_ROUND_ANNOUNCEMENTS);
        let mut relayed = vec![small; MAX_ROUND_ANNOUNCEMENTS];
        // The last announcement may cross the bound on bytes.
        relayed.push(announcement(MAX_RELAYED_BYTES));
        let round = AnnounceRequest { relayed, ..Default::default() };
        assert!(round.encoded_len() <= MAX_REQUEST_BYTES, "{}", round.encoded_len());
    }
}
