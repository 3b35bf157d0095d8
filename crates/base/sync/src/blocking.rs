//! Runs blocking work on tokio's thread pool.
//!
//! tokio compiles its task machinery again for each closure and result type, about 10 kB each time.
//! Here both are boxed, so the binary holds one copy.

use std::any::Any;

use futures::{
    FutureExt as _,
    future::{Either, Ready, ready},
};
use tokio::task::{JoinError, JoinHandle};

type Erased = Box<dyn Any + Send>;

/// Starts `work` at once on a blocking thread. Dropping the future does not stop it.
///
/// # Errors
/// If `work` panics or the runtime shuts down.
pub fn spawn_blocking<T, F>(
    work: F,
) -> impl Future<Output = Result<T, JoinError>> + Unpin + Send + use<T, F>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let task = spawn_erased(Box::new(move || Box::new(work())));
    task.map(|done| match done?.downcast() {
        Ok(value) => Ok(*value),
        Err(_) => unreachable!("the task returns what `work` returns"),
    })
}

fn spawn_erased(
    work: Box<dyn FnOnce() -> Erased + Send>,
) -> Either<JoinHandle<Erased>, Ready<Result<Erased, JoinError>>> {
    match crate::machine::simulated() {
        // Another thread would make the order of events random.
        Some(_) => Either::Right(ready(Ok(work()))),
        None => Either::Left(tokio::task::spawn_blocking(work)),
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn returns_the_value_or_the_panic() {
        assert_eq!(spawn_blocking(|| "done").await.unwrap(), "done");
        assert!(spawn_blocking(|| -> u8 { panic!("on purpose") }).await.unwrap_err().is_panic());
    }

    #[tokio::test]
    async fn work_runs_without_being_awaited() {
        let (done, is_done) = oneshot::channel();
        drop(spawn_blocking(move || done.send(7)));
        assert_eq!(is_done.await, Ok(7));
    }
}
