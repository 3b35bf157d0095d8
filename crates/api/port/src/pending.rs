//! Bounds the connections that were accepted but are not served yet.
//!
//! At the limit the oldest one is closed. A real client is pending for a round trip or two, so the
//! oldest connection is almost always a silent one, and silent connections never delay the accept
//! loop.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use bbb_sync::lock;
use tokio::sync::oneshot;

/// The senders of all pending connections, oldest first. Dropping a sender evicts its connection.
type EvictionSenders = Arc<Mutex<BTreeMap<u64, oneshot::Sender<()>>>>;

/// The pending connections of a port.
#[derive(Debug)]
pub(crate) struct PendingConnections {
    limit: usize,
    last_id: u64,
    senders: EvictionSenders,
}

impl PendingConnections {
    pub(crate) fn new(limit: usize) -> Self {
        Self { limit, last_id: 0, senders: EvictionSenders::default() }
    }

    /// Adds a connection, evicting the oldest one at the limit.
    pub(crate) fn add(&mut self) -> PendingConnection {
        self.last_id += 1;
        let (sender, evicted) = oneshot::channel();
        let mut senders = lock(&self.senders);
        if senders.len() >= self.limit {
            senders.pop_first();
        }
        senders.insert(self.last_id, sender);
        PendingConnection { id: self.last_id, evicted, senders: self.senders.clone() }
    }
}

/// A connection that counts as pending until this is dropped.
#[derive(Debug)]
pub(crate) struct PendingConnection {
    id: u64,
    evicted: oneshot::Receiver<()>,
    senders: EvictionSenders,
}

impl PendingConnection {
    /// Runs `work`. Returns `None` if the connection is evicted first.
    pub(crate) async fn run<T>(mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            _ = &mut self.evicted => None,
        }
    }
}

impl Drop for PendingConnection {
    fn drop(&mut self) {
        lock(&self.senders).remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn evicts_the_oldest_only_at_the_limit() {
        let mut connections = PendingConnections::new(2);
        let mut oldest = Box::pin(connections.add().run(pending::<()>()));
        for _ in 0..10 {
            drop(connections.add());
        }
        let second = connections.add();
        assert_eq!(oldest.as_mut().now_or_never(), None);
        let _third = connections.add();
        assert_eq!(oldest.now_or_never(), Some(None));
        assert_eq!(second.run(pending::<()>()).now_or_never(), None);
    }
}
