//! Both sides of the gRPC service `bbb.peer.v1.Condition`: whether a peer can work, and whether it
//! has read a revocation.

use std::{
    future::ready,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bbb_membership::{ClusterView, Member, MemberId};
use bbb_sync::lock;
use futures::{StreamExt as _, future::join_all, stream};
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status};

use super::{Fitness, MAX_SILENCE, SUSPECT_SILENCE};
use crate::{
    Introductions,
    proto::{
        CatchUpRequest, CheckRequest, Confirmation,
        condition_server::{Condition, ConditionServer},
    },
};

/// How many peers are asked at once whether they can work.
const MAX_ASKED: usize = 8;
const CALL_TIMEOUT: Duration = Duration::from_secs(6);
/// Far below the deadline of the asking node's own probe, so that a bucket which is slow for all
/// cannot pass here and fail there.
const PROBE_DEADLINE: Duration = Duration::from_secs(2);
/// How long a probe answers further questions. Some servers take one write a second to a key.
const PROBE_VALID_FOR: Duration = Duration::from_secs(2);

/// What a substitute takes over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Takes {
    Actions,
    Clients,
}

impl Fitness {
    /// The service for peers.
    pub fn service(self: &Arc<Self>) -> ConditionServer<Self> {
        ConditionServer::from_arc(Arc::clone(self))
    }

    /// Has all other nodes read the tokens and the distrusted results now. Returns the name of
    /// each, and whether it has confirmed that.
    pub async fn have_peers_catch_up(&self) -> Vec<(Arc<str>, bool)> {
        let view = self.view();
        let ask = async |node: MemberId| {
            let has_confirmed =
                self.confirms(&node, "/bbb.peer.v1.Condition/CatchUp", CatchUpRequest {}).await;
            (node.name, has_confirmed)
        };
        join_all(peers(&view, |_| true).into_iter().map(ask)).await
    }

    /// Whether there is a node without a fault that `takes` over. If this node has lost the bucket
    /// and `probes` is set, that node must show that it has not.
    ///
    /// A load balancer in front of nodes without slots knows no workers. So a worker takes the
    /// clients only of the last of those nodes. A node that is cut off from the scheduler may be
    /// cut off from its substitute too, so it has any peer ask on its behalf.
    pub(super) async fn has_substitute(&self, takes: Takes, probes: bool) -> bool {
        let view = self.view();
        let has_slots = |member: &Member| member.properties.slots > 0;
        let is_cut_off = self.sources.dispatch.contact().silence() > MAX_SILENCE;
        let skips_workers = !is_cut_off && !has_slots(view.own()) && !view.others().all(has_slots);
        let mut asked = peers(&view, |member| !(skips_workers && has_slots(member)));
        asked.sort_by_cached_key(|_| bbb_sync::random());
        // Few nodes of a large cluster may have had clients, so a sample would miss them.
        let needs_clients = takes == Takes::Clients;
        if !needs_clients || is_cut_off {
            asked.truncate(MAX_ASKED);
        }
        let probes_bucket = probes && self.has_lost_bucket.load(Relaxed);
        let request = CheckRequest { probes_bucket, needs_clients, asks_others: is_cut_off };
        let ask = |node| async move {
            self.confirms(&node, "/bbb.peer.v1.Condition/Check", request).await
        };
        stream::iter(asked).map(ask).buffer_unordered(MAX_ASKED).any(ready).await
    }

    async fn confirms(
        &self,
        node: &MemberId,
        path: &'static str,
        request: impl prost::Message + 'static,
    ) -> bool {
        let peer = self.sources.introductions.connections.to(node);
        let answer = peer.call(peer.force_permits(), path, request, CALL_TIMEOUT).await;
        matches!(answer, Ok(Confirmation {}))
    }

    fn seems_fit(&self) -> bool {
        !self.has_stepped_aside()
            && !self.view().own().properties.is_leaving
            && !self.has_lost_bucket.load(Relaxed)
            && self.sources.node.disk_hang().is_none()
            && self.sources.dispatch.contact().silence() < SUSPECT_SILENCE
    }

    async fn can_use_bucket(&self) -> bool {
        if lock(&self.last_good_probe).is_some_and(|at| at.elapsed() < PROBE_VALID_FOR) {
            return true;
        }
        let Introductions { bucket, mark, .. } = &*self.sources.introductions;
        let (read, write) = tokio::join!(
            bucket.problem(PROBE_DEADLINE),
            bucket.write_problem(*mark, PROBE_DEADLINE)
        );
        let works = read.or(write).is_none();
        *lock(&self.last_good_probe) = works.then(Instant::now);
        works
    }
}

#[tonic::async_trait]
impl Condition for Fitness {
    async fn check(
        &self,
        request: Request<CheckRequest>,
    ) -> Result<Response<Confirmation>, Status> {
        let CheckRequest { probes_bucket, needs_clients, asks_others } = request.into_inner();
        confirm_if(
            self.seems_fit()
                && (!needs_clients
                    || self.sources.node.has_had_clients()
                    // A fit node is not cut off, so its question goes no further.
                    || asks_others && self.has_substitute(Takes::Clients, /* probes */ false).await)
                && (!probes_bucket || self.can_use_bucket().await),
        )
    }

    async fn catch_up(&self, _: Request<CatchUpRequest>) -> Result<Response<Confirmation>, Status> {
        // An idle node has not noticed that it has lost the bucket. A failed request shows it.
        let probe = self.sources.introductions.bucket.problem(PROBE_DEADLINE);
        let reading = timeout(CALL_TIMEOUT - Duration::from_secs(1), self.sources.node.catch_up());
        let (has_read, _) = tokio::join!(reading, probe);
        confirm_if(has_read == Ok(true))
    }
}

/// The other live nodes. They include those that are no members, because a node that has lost the
/// bucket cannot admit one that has restarted.
fn peers(view: &ClusterView, is_wanted: impl Fn(&Member) -> bool) -> Vec<MemberId> {
    let members = view.others().filter(|member| is_wanted(member)).map(|member| &member.id);
    members.chain(view.unreachable().iter().map(|(node, _)| node)).cloned().collect()
}

fn confirm_if(is_true: bool) -> Result<Response<Confirmation>, Status> {
    is_true
        .then(|| Response::new(Confirmation {}))
        .ok_or_else(|| Status::failed_precondition("this node has a fault"))
}
