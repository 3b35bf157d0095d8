//! Classifies bucket errors and retries requests for `store.rs`.
//!
//! No other layer retries a failed request. An operation has one deadline. Attempts are spaced by
//! exponential backoff with jitter, and each has its own timeout, so that a lost answer does not
//! use up the deadline. A repeated write stores the same bytes under the same key.

use std::{error::Error as StdError, future::Future, io, time::Duration};

use bbb_digest::Digest;
use bbb_store::Error;
use bbb_sync::{Backoff, ReadsDiffer, with_causes};
use tokio::time::{self, Instant};

pub use super::answers::{ErrorClass, cause};
use super::{
    answers::ServerFault,
    attempts::AttemptOutcome,
    folder::FolderGone,
    stats::{Counters, Request, add},
    wire::WrongRegion,
};

/// The timeout of one attempt, excluding the time for its body.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);

/// The transfer rate assumed for timeouts. It is low, because all transfers may share a slow
/// network.
const SLOWEST_BYTES_PER_S: u64 = 256 << 10;

/// The pause after a fault.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// The pause after the server asked to slow down.
const THROTTLED_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), BACKOFF.max);

/// Why a bucket operation failed, classified by how the caller reacts.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Failure {
    /// There is no such object.
    #[error("there is no such object")]
    Missing,
    /// The precondition failed: the object exists or has changed, or a maintenance job conflicts
    /// with another node's.
    #[error("the object already exists, or has changed")]
    Conflict,
    /// The bucket is full.
    #[error("the bucket is full: {0}")]
    Full(String),
    /// There is no such bucket.
    #[error("there is no such bucket; check --bucket and --endpoint: {0}")]
    NoBucket(String),
    /// The bucket is in another region. The text says what to set.
    #[error("{0}")]
    WrongRegion(String),
    /// The bucket's folder has disappeared.
    #[error("{0}")]
    Gone(String),
    /// The server rejects the request permanently.
    #[error(
        "the bucket refuses the request; check credentials, permissions, size limits and --bucket: {0}"
    )]
    Refused(String),
    /// What the bucket returns is damaged or incomplete.
    #[error("{0}")]
    Broken(String),
    /// The outcome is unknown, usually because retries reached the deadline.
    #[error("{}{last}", count_of(*tries))]
    Unavailable {
        /// The number of attempts; 0 if the cause is not an error from the bucket.
        tries: u32,
        /// The last attempt's error.
        last: String,
    },
}

fn count_of(tries: u32) -> String {
    match tries {
        0 => String::new(),
        1 => "a request to the bucket failed: ".to_owned(),
        _ => format!("the bucket did not answer in {tries} tries: "),
    }
}

impl From<ReadsDiffer> for Failure {
    fn from(error: ReadsDiffer) -> Self {
        Self::Broken(error.to_string())
    }
}

impl Failure {
    /// Converts the error of a request that is not retried.
    pub fn of(error: object_store::Error) -> Self {
        Self::new(class_of(&error), describe(&error))
    }

    /// An unknown outcome whose cause is not an error from the bucket.
    pub fn unknown(what: impl Into<String>) -> Self {
        Self::Unavailable { tries: 0, last: what.into() }
    }

    fn new(class: ErrorClass, last: String) -> Self {
        match class {
            ErrorClass::Missing => Self::Missing,
            ErrorClass::Conflict => Self::Conflict,
            ErrorClass::Full => Self::Full(last),
            ErrorClass::NoBucket => Self::NoBucket(last),
            ErrorClass::WrongRegion => Self::WrongRegion(last),
            ErrorClass::Gone => Self::Gone(last),
            ErrorClass::Refused => Self::Refused(last),
            ErrorClass::Throttled | ErrorClass::Fault => Self::Unavailable { tries: 1, last },
        }
    }

    /// Converts to a storage error; callers handle a missing blob first. A refusal has a source of
    /// the kind [`io::ErrorKind::PermissionDenied`], by which write-back tells it from an outage.
    pub fn into_error(self, what: &str, digest: Digest) -> Error {
        match self {
            Self::Full(what) => Error::Full { size_bytes: digest.size_bytes(), what },
            Self::Refused(_) | Self::WrongRegion(_) => {
                let source = io::Error::new(io::ErrorKind::PermissionDenied, self);
                Error::unavailable(format!("{what} {digest}"), source)
            }
            other => Error::unavailable(format!("{what} {digest}"), io::Error::other(other)),
        }
    }
}

/// Turns [`Failure::Full`] into `Ok(None)`, for callers that can continue without their write.
pub fn unless_full<T>(outcome: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match outcome {
        Err(Failure::Full(_)) => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// Classifies an error by the types in its chain.
pub fn class_of(error: &object_store::Error) -> ErrorClass {
    let mut source: Option<&(dyn StdError + 'static)> = Some(error);
    while let Some(cause) = source {
        if let Some(fault) = cause.downcast_ref::<ServerFault>() {
            return fault.class();
        }
        if cause.is::<WrongRegion>() {
            return ErrorClass::WrongRegion;
        }
        if cause.is::<FolderGone>() {
            return ErrorClass::Gone;
        }
        if let Some(error) = cause.downcast_ref::<io::Error>() {
            match error.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                    return ErrorClass::Full;
                }
                io::ErrorKind::PermissionDenied => return ErrorClass::Refused,
                _ => {}
            }
        }
        source = cause.source();
    }
    match error {
        object_store::Error::NotFound { .. } => ErrorClass::Missing,
        object_store::Error::AlreadyExists { .. }
        | object_store::Error::Precondition { .. }
        | object_store::Error::NotModified { .. } => ErrorClass::Conflict,
        object_store::Error::PermissionDenied { .. }
        | object_store::Error::Unauthenticated { .. }
        | object_store::Error::NotSupported { .. }
        | object_store::Error::NotImplemented { .. }
        | object_store::Error::InvalidPath { .. }
        | object_store::Error::UnknownConfigurationKey { .. } => ErrorClass::Refused,
        _ => ErrorClass::Fault,
    }
}

const fn outcome_of(class: ErrorClass, body_bytes: u64) -> AttemptOutcome {
    match class {
        ErrorClass::Missing => AttemptOutcome::Declined("missing"),
        ErrorClass::Conflict => AttemptOutcome::Declined("precondition_failed"),
        ErrorClass::Full => AttemptOutcome::Full { body_bytes },
        ErrorClass::NoBucket | ErrorClass::Gone => AttemptOutcome::Failed("no_bucket"),
        ErrorClass::Refused | ErrorClass::WrongRegion => AttemptOutcome::Failed("refused"),
        ErrorClass::Throttled => AttemptOutcome::Failed("throttled"),
        ErrorClass::Fault => AttemptOutcome::Failed("fault"),
    }
}

/// Calls `attempt` until it succeeds, fails permanently or reaches the deadline. `body_bytes` is
/// the approximate size of the request or response body.
pub async fn run<T, F>(
    deadline: Duration,
    counters: &Counters,
    request: Request,
    body_bytes: u64,
    mut attempt: impl FnMut() -> F,
) -> Result<T, Failure>
where
    F: Future<Output = object_store::Result<T>>,
{
    let ends = Instant::now() + deadline;
    let longest = ATTEMPT_TIMEOUT + Duration::from_secs(body_bytes / SLOWEST_BYTES_PER_S);
    let mut tries = 0;
    loop {
        tries += 1;
        counters.request(request);
        let began = Instant::now();
        let time = longest.min(ends - began);
        let (last, class) = match time::timeout(time, attempt()).await {
            Ok(Ok(done)) => {
                counters.attempts.record(request.name(), began, AttemptOutcome::Ok);
                return Ok(done);
            }
            Ok(Err(error)) => (describe(&error), class_of(&error)),
            Err(_) => (format!("no answer within {time:?}"), ErrorClass::Fault),
        };
        counters.attempts.record(request.name(), began, outcome_of(class, body_bytes));
        match class {
            ErrorClass::Throttled | ErrorClass::Fault => add(&counters.faults, 1),
            other => return Err(Failure::new(other, last)),
        }
        let backoff = if class == ErrorClass::Throttled { THROTTLED_BACKOFF } else { BACKOFF };
        let pause = backoff.jittered(tries - 1);
        if Instant::now() + pause >= ends {
            return Err(Failure::Unavailable { tries, last });
        }
        tracing::debug!(?request, tries, last, "Bucket request failed; retrying");
        add(&counters.retries, 1);
        time::sleep(pause).await;
    }
}

/// The text of an error. The advice for a wrong region comes first, without the request's details.
fn describe(error: &object_store::Error) -> String {
    cause::<WrongRegion>(error).map_or_else(|| with_causes(error), |wrong| with_causes(wrong))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::cell::Cell;

    use super::*;

    fn generic(source: impl StdError + Send + Sync + 'static) -> object_store::Error {
        object_store::Error::Generic { store: "test", source: Box::new(source) }
    }

    fn server(status: u16, code: &str) -> object_store::Error {
        generic(ServerFault { status, code: code.to_owned(), message: String::new(), date: None })
    }

    #[test]
    fn classifies_errors() {
        let missing =
            object_store::Error::NotFound { path: String::new(), source: "absent".into() };
        assert_eq!(class_of(&missing), ErrorClass::Missing);
        assert_eq!(class_of(&server(404, "NoSuchBucket")), ErrorClass::NoBucket);
        let full = io::Error::from(io::ErrorKind::StorageFull);
        assert_eq!(class_of(&generic(full)), ErrorClass::Full);
        let reset = io::Error::from(io::ErrorKind::ConnectionReset);
        assert_eq!(class_of(&generic(reset)), ErrorClass::Fault);
    }

    #[tokio::test(start_paused = true)]
    async fn retries_faults_until_the_deadline() {
        let counters = Counters::default();
        let tries = Cell::new(0);
        let third_succeeds =
            run(Duration::from_secs(50), &counters, Request::Get, /* body_bytes */ 0, || {
                tries.set(tries.get() + 1);
                let tries = tries.get();
                async move { if tries < 3 { Err(server(500, "InternalError")) } else { Ok(tries) } }
            });
        assert_eq!(third_succeeds.await.unwrap(), 3);
        let began = Instant::now();
        let never = run(
            Duration::from_secs(50),
            &counters,
            Request::Get,
            /* body_bytes */ 0,
            || async { Err::<(), _>(server(503, "SlowDown")) },
        );
        let failure = never.await.unwrap_err();
        assert_matches!(failure, Failure::Unavailable { tries, .. } if tries > 8, "{failure}");
        assert!(began.elapsed() <= Duration::from_secs(50));
        // A server that never answers does not use up the deadline at once.
        let silent =
            run(Duration::from_secs(50), &counters, Request::Get, /* body_bytes */ 0, || {
                std::future::pending::<object_store::Result<()>>()
            });
        let failure = silent.await.unwrap_err();
        // Two attempts of 20 seconds, and one in the rest of the 50.
        assert_matches!(failure, Failure::Unavailable { tries: 3, .. }, "{failure}");
    }

    #[tokio::test(start_paused = true)]
    async fn permanent_errors_are_not_retried() {
        for (error, expected_text) in [(403, "refuses"), (507, "full")] {
            let counters = Counters::default();
            let refused = run(
                Duration::from_secs(50),
                &counters,
                Request::Put,
                /* body_bytes */ 0,
                || async move { Err::<(), _>(server(error, "AccessDenied")) },
            );
            let failure = refused.await.unwrap_err();
            assert!(failure.to_string().contains(expected_text), "{failure}");
            assert_eq!(counters.stats().put, 1);
        }
    }
}
