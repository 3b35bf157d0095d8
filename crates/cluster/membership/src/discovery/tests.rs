//! The [`Fixture`] that runs a discovery method in tests, and tests of the wait between its rounds.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bbb_lifecycle::{Stop, TaskGroup};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

use super::*;
use crate::{ClusterView, Member, MemberId, MemberProperties};

/// Deadline for discovering a node.
const DEADLINE: Duration = Duration::from_secs(200);

/// A node's view and its running discovery method.
pub(super) struct Fixture {
    pub(super) view: watch::Sender<Arc<ClusterView>>,
    pub(super) found: mpsc::Receiver<SocketAddr>,
    group: TaskGroup,
}

impl Fixture {
    /// Starts `method` for a node that is alone.
    pub(super) fn new(me: MemberId, method: impl Discovery + 'static) -> Self {
        let group = TaskGroup::new("test");
        let (view, found, context) = lone_context(me, group.stop());
        group.spawn("discovery", async move { method.run(context).await });
        Self { view, found, group }
    }

    /// The next address that was found.
    pub(super) async fn next(&mut self) -> SocketAddr {
        let found = tokio::time::timeout(DEADLINE, self.found.recv()).await;
        found.expect("somebody is found").expect("the method is still running")
    }

    /// Asserts that nothing is discovered during `pause`.
    pub(super) async fn assert_quiet(&mut self, pause: Duration) {
        if let Ok(found) = tokio::time::timeout(pause, self.found.recv()).await {
            panic!("found {found:?}");
        }
    }

    /// Sets the view to this node and `others`.
    pub(super) fn set_peers(&self, others: impl IntoIterator<Item = MemberId>) {
        let me = self.view.borrow().me().clone();
        self.view
            .send_replace(Arc::new(ClusterView::new(member(me), others.into_iter().map(member))));
    }

    /// Replaces this node's identity and removes its peers.
    pub(super) fn set_identity(&self, me: MemberId) {
        self.view.send_replace(Arc::new(ClusterView::new(member(me), [])));
    }

    /// Stops the method and waits for it.
    pub(super) async fn stop(self) {
        assert_eq!(self.group.shut_down(Duration::from_secs(60)).await, 0);
    }
}

/// A context for a lone node, and the other ends of its channels.
pub(super) fn lone_context(
    me: MemberId,
    stop: Stop,
) -> (watch::Sender<Arc<ClusterView>>, mpsc::Receiver<SocketAddr>, DiscoveryContext) {
    let (view, watched) = watch::channel(Arc::new(ClusterView::new(member(me), [])));
    let (offers, found) = mpsc::channel(16);
    (view, found, DiscoveryContext::new(watched, offers, stop))
}

pub(super) fn node(name: &str, gossip: &str) -> MemberId {
    let gossip = gossip.parse().unwrap();
    MemberId { name: name.into(), generation: 7, gossip, port: gossip }
}

fn member(id: MemberId) -> Member {
    Member { id, properties: MemberProperties::default() }
}

const SHORT: Duration = Duration::from_secs(2);
const LONG: Duration = Duration::from_secs(60);

/// Measures a wait during which "is alone" changes from `before` to `after`.
async fn measure_wait(before: bool, after: bool) -> Duration {
    let me = node("me", "127.0.0.1:1");
    let other = node("other", "127.0.0.1:2");
    let view = |alone: bool| {
        Arc::new(ClusterView::new(member(me.clone()), (!alone).then(|| member(other.clone()))))
    };
    let (sender, _found, mut context) = lone_context(me.clone(), Stop::default());
    sender.send_replace(view(before));
    let from = Instant::now();
    let change = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        sender.send_replace(view(after));
    };
    let (wait, ()) = tokio::join!(context.wait(SHORT, LONG), change);
    assert!(wait.is_continue());
    from.elapsed()
}

#[tokio::test(start_paused = true)]
async fn interval_is_short_alone_and_long_with_peers() {
    for _ in 0..20 {
        // Each wait has up to 20% of jitter.
        let within = |wait: Duration, of: Duration| {
            (of.mul_f64(0.8)..=of.mul_f64(1.2) + Duration::from_millis(1)).contains(&wait)
        };
        assert!(within(measure_wait(true, true).await, SHORT));
        assert!(within(measure_wait(false, false).await, LONG));
        assert!(within(measure_wait(true, false).await, LONG), "a peer joins");
        assert!(within(measure_wait(false, true).await, SHORT), "the last peer leaves");
    }
}

#[tokio::test]
async fn wait_ends_on_shutdown() {
    let group = TaskGroup::new("test");
    let (_view, _found, mut context) = lone_context(node("me", "127.0.0.1:1"), group.stop());
    group.shut_down(Duration::ZERO).await;
    assert!(context.wait(LONG, LONG).await.is_break());
}
