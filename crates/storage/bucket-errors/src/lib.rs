//! The error responses of object stores, and which of them are worth a retry.
//!
//! The cache retries until a deadline, in `bbb-bucket-client`. Tokens, rows and build events have
//! their own ways through an outage, and only need [`retried`] to pass over a stray fault. The
//! crate knows no connections.

mod answers;

use std::{error::Error as StdError, time::Duration};

pub use answers::{ErrorClass, ServerFault, element};
use bbb_sync::Backoff;

/// The pauses add up to under a second, because clients may be waiting.
const RETRIES: u32 = 4;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(400));

/// Marks, in a GET's `extensions`, a read that every node repeats all the time. The nodes may share
/// one answer, which is then up to [`Self::MAX_AGE`] old.
#[derive(Clone, Copy, Debug)]
pub struct Poll;

impl Poll {
    /// Counted from the start of the bucket's read.
    pub const MAX_AGE: Duration = Duration::from_secs(4);
}

/// Repeats a request after a fault of the network or the server, but not after a refusal.
///
/// # Errors
/// That of the last attempt.
pub async fn retried<T, F>(request: impl Fn() -> F) -> object_store::Result<T>
where
    F: Future<Output = object_store::Result<T>>,
{
    for retries in 0..RETRIES {
        match request().await {
            Err(error) if is_transient(&error) => {}
            answer => return answer,
        }
        tokio::time::sleep(BACKOFF.jittered(retries)).await;
    }
    request().await
}

fn is_transient(error: &object_store::Error) -> bool {
    match cause::<ServerFault>(error) {
        Some(fault) => matches!(fault.class(), ErrorClass::Fault | ErrorClass::Throttled),
        None => matches!(error, object_store::Error::Generic { .. }),
    }
}

/// The first cause of an error that has the type `T`.
pub fn cause<T: StdError + 'static>(error: &object_store::Error) -> Option<&T> {
    std::iter::successors(error.source(), |&cause| cause.source())
        .find_map(|cause| cause.downcast_ref())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn repeats_faults_but_no_refusals() {
        for (status, code, expected) in [
            (500, "InternalError", 5),
            (503, "SlowDown", 5),
            (403, "InvalidAccessKeyId", 1),
            (400, "ExpiredToken", 1),
            (404, "NoSuchKey", 1),
        ] {
            let attempts = Cell::new(0);
            let request = || async {
                attempts.set(attempts.get() + 1);
                let fault = ServerFault::parse(status, format!("<Code>{code}</Code>").as_bytes());
                Err::<(), _>(object_store::Error::Generic { store: "S3", source: fault.into() })
            };
            retried(request).await.unwrap_err();
            assert_eq!(attempts.get(), expected, "{code}");
        }
    }
}
