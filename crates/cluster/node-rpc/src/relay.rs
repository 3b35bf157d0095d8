//! Passes the announcements of many writers on to their recipients in shared calls. In a large cluster a write then costs
//! a few calls, and not one for each member.
//!
//! A relay is only a shortcut. It reports whom it has reached, and the writer calls the others itself.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_lifecycle::TaskGroup;
use bbb_membership::MemberId;
use bbb_sync::lock;
use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    Connections,
    announcements::send,
    batcher::{BatchLimits, Batcher, LaneKey},
    proto::AnnounceRequest,
};

/// Larger heads gain nothing from sharing a call.
pub(crate) const MAX_RELAYED_BYTES: usize = 32 << 10;

/// The least time between two rounds of calls. An announcement that finds the relay idle does not wait.
const GATHER_FOR: Duration = Duration::from_millis(25);

#[derive(Clone, PartialEq, Eq, Hash)]
struct Recipient(MemberId);

impl LaneKey for Recipient {
    type Question = AnnounceRequest;
    type Answer = ();

    fn limits(&self) -> BatchLimits {
        BatchLimits { calls: 1, questions: 1024, bytes: 512 << 10 }
    }

    /// Here the size of the request is what needs a bound.
    fn answer_bytes(question: &AnnounceRequest) -> u64 {
        question.head.len() as u64
    }
}

/// This node's part as a relay.
pub(crate) struct Relay {
    calls: Arc<Batcher<Recipient>>,
    /// When the next round begins, or the last one began.
    round: Mutex<Instant>,
    /// How long a recipient may hold up the answer to a writer.
    patience: Duration,
}

impl Relay {
    pub(crate) fn new(connections: &Arc<Connections>, group: &TaskGroup) -> Self {
        let patience = connections.bounds().hint_batch / 2;
        let connections = Arc::clone(connections);
        let calls = Batcher::new(group, move |Recipient(id), relayed: Vec<AnnounceRequest>| {
            let connections = Arc::clone(&connections);
            let call = async move {
                let count = relayed.len();
                let answer =
                    send(&connections, &id, AnnounceRequest { relayed, ..Default::default() })
                        .await;
                vec![(); if answer.is_ok_and(|it| it.knows_relays) { count } else { 0 }]
            };
            call.boxed()
        });
        Self { calls, round: Mutex::new(Instant::now()), patience }
    }

    /// Returns the series of the recipients that have taken the announcement.
    pub(crate) async fn pass_on(
        &self,
        announcement: &AnnounceRequest,
        to: Vec<(MemberId, u64)>,
    ) -> Vec<u64> {
        let now = Instant::now();
        let round = {
            let mut round = lock(&self.round);
            if *round <= now {
                *round = now.max(*round + GATHER_FOR);
            }
            *round
        };
        sleep_until(round).await;
        let calls = to.into_iter().map(|(id, series)| async move {
            self.calls.ask(&Recipient(id), announcement.clone()).await.map(|()| series)
        });
        let answers = calls.collect::<FuturesUnordered<_>>().take_until(sleep(self.patience));
        answers.filter_map(std::future::ready).collect().await
    }
}
