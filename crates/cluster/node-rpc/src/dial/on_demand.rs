//! A gRPC channel that connects on first use and disconnects when idle, so that a node in a large
//! cluster does not keep a connection to every peer.

use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use bbb_lifecycle::TaskGroup;
use bbb_sync::lock;
use tokio::time::{self, Instant};
use tonic::transport::Channel;

/// A connection on which no call has begun for this long closes when its calls have ended.
/// Up to about 50 members, introductions are more frequent than this, so the connections stay open.
/// A handshake costs as much as dozens of calls.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);

pub(super) struct OnDemandChannel<F> {
    /// Creates a new channel.
    open: F,
    group: TaskGroup,
    current: Mutex<Option<OpenChannel>>,
}

struct OpenChannel {
    channel: Channel,
    last_call_at: Instant,
}

impl<F: Fn() -> Channel + Send + Sync + 'static> OnDemandChannel<F> {
    pub(super) fn new(open: F, group: &TaskGroup) -> Arc<Self> {
        Arc::new(Self { open, group: group.clone(), current: Mutex::default() })
    }

    /// The channel for a call that begins now.
    pub(super) fn channel(self: &Arc<Self>) -> Channel {
        let mut current = lock(&self.current);
        let channel = current.take().map_or_else(
            || {
                let close = Self::close_when_idle(Arc::downgrade(self));
                self.group.spawn_until_stop("idle peer connection", close);
                (self.open)()
            },
            |open| open.channel,
        );
        *current = Some(OpenChannel { channel: channel.clone(), last_call_at: Instant::now() });
        channel
    }

    async fn close_when_idle(this: Weak<Self>) {
        while let Some(due) = this.upgrade().and_then(|this| this.close_if_idle()) {
            time::sleep_until(due).await;
        }
    }

    /// Returns when to check again, or `None` once the channel is closed.
    fn close_if_idle(&self) -> Option<Instant> {
        let mut current = lock(&self.current);
        current.take_if(|open| open.last_call_at.elapsed() >= IDLE_TIMEOUT);
        current.as_ref().map(|open| open.last_call_at + IDLE_TIMEOUT)
    }
}
