//! Fans out announcements (`announcements.rs`) on behalf of other nodes. It batches the
//! announcements of many senders into rounds of one call per recipient, so that in a large cluster
//! a write costs a few calls and not one per member.
//!
//! Rounds that carry only packs are spaced out, because their writers have waited far longer for
//! the bucket. A round with a pending entry begins as soon as the round before has ended.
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
use tokio::{
    sync::{Notify, Semaphore},
    time::{Instant, sleep, timeout_at},
};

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

/// Each call of a round delays the next round by at most this much. An announcement that finds the
/// relay idle does not wait.
const PAUSE_PER_CALL: Duration = Duration::from_millis(2);

/// Batches and forwards other nodes' announcements.
pub(crate) struct Relay {
    subscribers: Arc<Subscribers>,
    /// The round that is collecting announcements, and has not been sent yet.
    next: Mutex<Round>,
    /// The rounds in flight, by number. Each yields the recipients that it has reached.
    rounds: SingleFlight<u64, Vec<u64>>,
    /// Held by a round with a pending entry, so that such entries share the next round meanwhile.
    sending: Semaphore,
}

#[derive(Default)]
struct Round {
    number: u64,
    /// The end of the pause after the round before.
    due: Option<Instant>,
    /// Notified if the round has a pending entry.
    is_urgent: Arc<Notify>,
    announcements: Vec<AnnounceRequest>,
    bytes: usize,
    /// The recipients, by the IDs of their pack series. Each gets all announcements of the round.
    recipients: BTreeSet<u64>,
}

impl Relay {
    pub(crate) fn new(subscribers: Arc<Subscribers>) -> Arc<Self> {
        Arc::new(Self {
            subscribers,
            next: Mutex::default(),
            rounds: SingleFlight::default(),
            sending: Semaphore::new(1),
        })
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
                *next = Round { number: next.number, due: next.due, ..Round::default() };
            }
            if next.bytes > MAX_ROUND_BYTES || next.announcements.len() >= MAX_ROUND_ANNOUNCEMENTS {
                return Vec::new();
            }
            if !announcement.pending.is_empty() {
                next.is_urgent.notify_one();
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
        let (due, is_urgent) = {
            let next = lock(&self.next);
            (next.due, Arc::clone(&next.is_urgent))
        };
        let permit = async {
            is_urgent.notified().await;
            self.sending.acquire().await
        };
        // A frozen recipient holds up the round before, so the pause also bounds this wait.
        let _permit = match due {
            Some(due) => timeout_at(due, permit).await.ok(),
            None => None,
        };
        let Round { announcements, recipients, .. } = {
            let mut next = lock(&self.next);
            let due = Some(Instant::now() + PAUSE_PER_CALL * next.recipients.len() as u32);
            let following = Round { number: next.number + 1, due, ..Round::default() };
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
    use bbb_membership::MemberId;

    use super::*;
    use crate::{
        Connections, Dialer, PeerChannel, PeerTimeouts,
        announcements::MAX_RELAYED_BYTES,
        proto::{PendingList, Position},
    };

    /// The relay of the test knows none of the recipients.
    struct NoPeers;

    impl Dialer for NoPeers {
        fn dial(&self, _: &MemberId, _: PeerTimeouts) -> PeerChannel {
            unreachable!()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn packs_wait_for_the_pause_unless_a_pending_entry_joins_them() {
        let connections = Connections::over(Box::new(NoPeers), PeerTimeouts::default());
        let relay = Relay::new(Subscribers::new(&connections));
        let pack = AnnounceRequest { relay_to: (0..30).collect(), ..Default::default() };
        let pending = AnnounceRequest { pending: vec![PendingList::default()], ..pack.clone() };
        let began = Instant::now();
        relay.forward(pack.clone()).await;
        relay.forward(pending.clone()).await;
        tokio::join!(relay.forward(pack.clone()), relay.forward(pending));
        assert_eq!(began.elapsed(), Duration::ZERO);
        relay.forward(pack).await;
        assert_eq!(began.elapsed(), PAUSE_PER_CALL * 30);
    }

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
