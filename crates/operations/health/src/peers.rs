//! The health checks of a node's place in its cluster: it has failed to join, it cannot reach
//! or admit another node, or it has stepped aside.

use std::{sync::Arc, time::Duration};

use bbb_bucket::NodeMark;
use bbb_membership::{ClusterView, KeyRing, MemberAlerts, MemberId};
use bbb_scheduler::findings::Unfitness;
use tokio::{sync::watch, time::Instant};

use super::{
    NodeHealth,
    causes::{MAX_NAMED, joined},
    kinds,
};

/// How long a node with `--join` may be alone after its start.
const JOIN_WITHIN: Duration = Duration::from_secs(10);
/// How long a packet with another key counts as the reason for being alone.
const MISMATCH_COUNTS_FOR: Duration = Duration::from_secs(60);

/// The membership state that [`PeerCheck`] reads.
pub struct PeerSources {
    /// The members, and the nodes that are refused or unreachable.
    pub view: watch::Receiver<Arc<ClusterView>>,
    /// Has the cause while this node has stepped aside.
    pub unfit: watch::Receiver<Option<Unfitness>>,
    /// Takes what this node tells the other members.
    pub alerts: watch::Sender<Arc<MemberAlerts>>,
    /// The object that a check of the bucket may rewrite.
    pub mark: NodeMark,
    /// The cluster's keys.
    pub ring: KeyRing,
    /// Whether `--join` names other nodes.
    pub has_join_list: bool,
}

/// Finds out whether a node is alone by mistake.
pub(super) struct PeerCheck {
    sources: PeerSources,
    started: Instant,
    had_peers: bool,
    /// How many packets had this cluster's name but another key, as of the last check.
    mismatches: u64,
    last_mismatch: Option<Instant>,
}

impl PeerCheck {
    pub(super) fn new(sources: PeerSources) -> Self {
        Self {
            sources,
            started: Instant::now(),
            had_peers: false,
            mismatches: 0,
            last_mismatch: None,
        }
    }

    pub(super) fn report(&mut self, health: &NodeHealth) {
        health.report(&kinds::NO_PEERS, self.why_alone());
        let unfit = self.sources.unfit.borrow().clone().filter(Unfitness::sends_clients_away);
        health.report(&kinds::UNFIT, unfit.map(|it| it.cause));
        let view = Arc::clone(&self.sources.view.borrow());
        health.report(&kinds::NODE_UNREACHABLE, named_errors(view.unreachable()));
        health.report(&kinds::NODE_REFUSED, named_errors(view.refused()));
    }

    fn why_alone(&mut self) -> Option<String> {
        let mismatches = self.sources.ring.mismatches();
        if std::mem::replace(&mut self.mismatches, mismatches) != mismatches {
            self.last_mismatch = Some(Instant::now());
        }
        if !self.sources.view.borrow().is_alone() {
            self.had_peers = true;
            return None;
        }
        let why = if self.last_mismatch.is_some_and(|at| at.elapsed() < MISMATCH_COUNTS_FOR) {
            "other nodes of this cluster name have another key; give all the same --secret_key, or none and the same bucket. If that bucket has lost its key, restart the older nodes"
        } else if self.sources.has_join_list
            && !self.had_peers
            && self.started.elapsed() > JOIN_WITHIN
        {
            "no node of --join has answered; check that they run, have the same --bucket and --secret_key, and can be reached by UDP"
        } else {
            return None;
        };
        Some(why.to_owned())
    }
}

fn named_errors(nodes: &[(MemberId, String)]) -> Option<String> {
    let named = nodes.iter().take(MAX_NAMED);
    joined(named.map(|(id, error)| format!("node {} at {}: {error}", id.name, id.port)))
}
