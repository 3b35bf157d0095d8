//! The hyper executor that starts the HTTP/2 calls of one connection. Used by `connection`.
//!
//! Each call is a task. For a lookup that is answered from memory, making that task and waking a
//! thread for it is up to a quarter of the cost. So the connection polls a lookup once itself, and
//! makes a task only if the lookup has to wait.

use std::{
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::FutureExt as _;
use hyper::rt::Executor;
use hyper_util::rt::TokioExecutor;

use crate::application::CallType;

/// Runs the calls of a connection. The connection waits for its calls, and they end with it.
#[derive(Clone, Debug, Default)]
pub(crate) struct CallExecutor {
    next_is_lookup: Arc<AtomicBool>,
}

impl CallExecutor {
    /// Sets the type of the next call. hyper executes each call right after it has passed the
    /// request to the service.
    pub(crate) fn set_next_call_type(&self, call_type: Option<CallType>) {
        self.next_is_lookup.store(call_type == Some(CallType::Lookup), Ordering::Relaxed);
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for CallExecutor {
    fn execute(&self, call: F) {
        // A panic must end only its own call, as it does in a task.
        let mut call = Box::pin(AssertUnwindSafe(call).catch_unwind());
        let is_lookup = self.next_is_lookup.load(Ordering::Relaxed);
        if is_lookup && call.as_mut().now_or_never().is_some() {
            return;
        }
        TokioExecutor::new().execute(call);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    const LOOKUP: Option<CallType> = Some(CallType::Lookup);

    /// Starts a call that first awaits `work`. The receiver completes when the call does.
    fn start(
        call_type: Option<CallType>,
        work: impl Future + Send + 'static,
    ) -> oneshot::Receiver<()> {
        let executor = CallExecutor::default();
        let (answer, answered) = oneshot::channel();
        executor.set_next_call_type(call_type);
        executor.execute(async move {
            work.await;
            answer.send(()).unwrap();
        });
        answered
    }

    #[tokio::test]
    async fn only_a_lookup_runs_on_the_connection() {
        assert_eq!(start(LOOKUP, async {}).try_recv(), Ok(()));
        for call_type in [Some(CallType::Transfer), None] {
            let mut answered = start(call_type, async {});
            assert_eq!(answered.try_recv(), Err(oneshot::error::TryRecvError::Empty));
            answered.await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_lookup_that_waits_is_woken() {
        let (release, released) = oneshot::channel();
        let mut answered = start(LOOKUP, released);
        tokio::task::yield_now().await;
        assert_eq!(answered.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        release.send(()).unwrap();
        answered.await.unwrap();
    }

    #[tokio::test]
    async fn a_lookup_that_panics_does_not_reach_the_connection() {
        let mut answered = start(LOOKUP, async { panic!("a bug") });
        assert_eq!(answered.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }
}
