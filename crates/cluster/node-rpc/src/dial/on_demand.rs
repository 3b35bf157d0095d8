//! A channel that has a connection only while it is used, so that an idle node holds few in a cluster of any size.

use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use bbb_lifecycle::TaskGroup;
use bbb_sync::lock;
use tokio::time::{self, Instant};
use tonic::transport::Channel;

/// A connection on which no call has begun for this long closes when its calls have ended. Introductions keep those of
/// a small cluster open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct OnDemand<F> {
    open: F,
    group: TaskGroup,
    /// With the start of its last call.
    current: Mutex<Option<(Channel, Instant)>>,
}

impl<F: Fn() -> Channel + Send + Sync + 'static> OnDemand<F> {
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
            |(channel, _)| channel,
        );
        *current = Some((channel.clone(), Instant::now()));
        channel
    }

    async fn close_when_idle(this: Weak<Self>) {
        while let Some(due) = this.upgrade().and_then(|this| this.close_if_idle()) {
            time::sleep_until(due).await;
        }
    }

    /// Returns when to look again, unless it has closed.
    fn close_if_idle(&self) -> Option<Instant> {
        let mut current = lock(&self.current);
        current.take_if(|(_, used)| used.elapsed() >= IDLE_TIMEOUT);
        current.as_ref().map(|(_, used)| *used + IDLE_TIMEOUT)
    }
}
