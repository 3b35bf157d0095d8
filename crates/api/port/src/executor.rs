//! Starts the calls of an HTTP/2 connection.
//!
//! Each call is a task. For a lookup that is answered from memory, making that task and waking a
//! thread for it is up to a quarter of the cost. So the connection polls a lookup once itself, and
//! makes a task only if the lookup has to wait.

use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;

use crate::application::CallType;

/// Runs a call. Its connection waits for it, and it ends with the connection.
pub(crate) fn execute(
    call_type: Option<CallType>,
    call: impl Future<Output = ()> + Send + 'static,
) {
    // A panic must end only its own call, as it does in a task.
    let mut call = Box::pin(AssertUnwindSafe(call).catch_unwind());
    if call_type == Some(CallType::Lookup) && call.as_mut().now_or_never().is_some() {
        return;
    }
    #[expect(clippy::disallowed_methods, reason = "a call belongs to its connection")]
    tokio::spawn(call);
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
        let (answer, answered) = oneshot::channel();
        execute(call_type, async move {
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
