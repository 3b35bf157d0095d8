//! Lets a stopping node wait for the open calls of clients while its port keeps serving.

use std::sync::Arc;

use tokio::sync::watch;

use crate::admission::Admission;

/// A handle to a port that is being served.
#[derive(Clone, Debug)]
pub struct Drain {
    /// The load of the port's clients.
    pub admission: Arc<Admission>,
    pub(crate) operations: OpenCalls,
    pub(crate) transfers: OpenCalls,
    /// Whether clients were redirected to other nodes.
    pub(crate) redirects: watch::Sender<bool>,
}

impl Drain {
    pub(crate) fn new(admission: Arc<Admission>) -> Self {
        Self {
            admission,
            operations: OpenCalls::default(),
            transfers: OpenCalls::default(),
            redirects: watch::Sender::default(),
        }
    }

    /// Sends GOAWAY on the current connections of clients. Open calls continue; further calls use a
    /// new connection, which a load balancer can give to another node. Call this only if other
    /// nodes continue the operations.
    pub fn redirect_clients(&self) {
        self.redirects.send_replace(true);
    }

    /// Waits for the `Execute`, `WaitExecution` and `WaitOperation` calls that are open now.
    pub async fn finish_operations(&self) {
        self.operations.finish().await;
    }

    /// Waits for the uploads, downloads and unary calls that are open now.
    pub async fn finish_transfers(&self) {
        self.transfers.finish().await;
    }
}

/// Counts open calls as the receivers of a channel. The channel's value says whether counting has
/// ended.
#[derive(Clone, Debug, Default)]
pub struct OpenCalls(watch::Sender<bool>);

/// Counts as one open call until it is dropped.
pub type CallGuard = watch::Receiver<bool>;

impl OpenCalls {
    /// Registers a call. Calls that start during the wait are not counted, or a busy node would
    /// never finish it.
    pub fn register(&self) -> Option<CallGuard> {
        let is_finishing = *self.0.borrow();
        (!is_finishing).then(|| self.0.subscribe())
    }

    /// How many registered calls are open.
    pub fn count(&self) -> usize {
        self.0.receiver_count()
    }

    /// Waits for the calls that are open now.
    pub async fn finish(&self) {
        self.0.send_replace(true);
        self.0.closed().await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn waits_only_for_calls_that_were_open_before() {
        let calls = OpenCalls::default();
        let earlier = calls.register();
        let mut finished = Box::pin(calls.finish());
        assert!(finished.as_mut().now_or_never().is_none());
        let _later = calls.register();
        drop(earlier);
        assert!(finished.now_or_never().is_some());
    }
}
