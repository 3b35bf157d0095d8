//! Sends the announcement of each pack that this node has written to the other nodes, so that their index has the pack
//! before a client learns of it.
//!
//! An introduction subscribes two nodes to each other for a while. It also carries each node's position, so a lost
//! announcement is made up for within seconds.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use bbb_bucket::{Announcement, Announcer, Position};
use bbb_membership::MemberId;
use bbb_sync::lock;
use futures::future::join_all;
use tokio::time::Instant;

use crate::{CallError, Connections, call::WaitsFor, proto};

/// How long a node relies on another's announcements after it began an introduction. Those are repeated every 5 s.
pub(crate) const RELIED_ON_FOR: Duration = Duration::from_secs(12);

/// How long a node sends announcements after an introduction.
const SENT_FOR: Duration = Duration::from_secs(15);

/// The most subscribers; as many as gossip tracks members.
const MAX_SUBSCRIBERS: usize = 4096;

/// The nodes that get this node's announcements, each with the time of its last introduction.
#[derive(Debug)]
pub(crate) struct Subscribers {
    connections: Arc<Connections>,
    nodes: Mutex<BTreeMap<MemberId, Instant>>,
}

impl Subscribers {
    pub(crate) fn new(connections: &Arc<Connections>) -> Arc<Self> {
        Arc::new(Self { connections: Arc::clone(connections), nodes: Mutex::default() })
    }

    pub(crate) fn add(&self, id: MemberId) {
        let mut nodes = lock(&self.nodes);
        nodes.retain(|known, introduced| {
            let has_restarted = known.name == id.name && known.generation < id.generation;
            !has_restarted && introduced.elapsed() < SENT_FOR
        });
        if nodes.len() < MAX_SUBSCRIBERS {
            nodes.insert(id, Instant::now());
        }
    }

    async fn send(
        &self,
        id: &MemberId,
        request: proto::AnnounceRequest,
    ) -> Result<proto::AnnounceResponse, CallError> {
        let peer = self.connections.to(id);
        let within = self.connections.bounds().hint_batch;
        peer.call(peer.enter(WaitsFor::Node)?, "/bbb.peer.v1.Node/Announce", request, within).await
    }
}

#[async_trait]
impl Announcer for Subscribers {
    async fn announce(&self, Announcement { position, head }: Announcement) {
        let request = proto::AnnounceRequest { position: Some(position.into()), head };
        let nodes: Vec<_> = lock(&self.nodes)
            .iter()
            .filter(|(_, introduced)| introduced.elapsed() < SENT_FOR)
            .map(|(id, _)| id.clone())
            .collect();
        let sends = nodes.iter().map(|node| async {
            if let Err(error) = self.send(node, request.clone()).await {
                tracing::debug!(node = %*node, %error, "Failed to announce a pack; the node reads it from the bucket");
            }
        });
        join_all(sends).await;
    }
}

impl From<Position> for proto::Position {
    fn from(Position { series, end }: Position) -> Self {
        Self { series, end }
    }
}

impl From<proto::Position> for Position {
    fn from(proto::Position { series, end }: proto::Position) -> Self {
        Self { series, end }
    }
}
