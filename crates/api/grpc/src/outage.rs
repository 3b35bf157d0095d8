//! Lets builds that use only the cache go on without it while the bucket is down (ADR 123).
//!
//! Their lookups miss, and their uploads fail with a status that clients do not retry. Remote
//! execution sends its inputs by the same calls, and must keep waiting instead. So an upload is
//! given up only for a caller that may not execute, or for a build that has uploaded a result and
//! executed nothing. A Bazel that starts during an outage is told not to upload at all.

use std::{convert::Infallible, time::Duration};

use axum::{extract::Request, response::Response};
use bbb_access::{Gate, Operation, Outage, OutageGuard, Rights};
use quick_cache::sync::Cache;
use tonic::{Code, Status};

use crate::{caller, request_metadata, status, wire::refuse};

/// Waiting through a shorter outage costs less than building what is cached.
const PATIENCE: Duration = Duration::from_secs(15);
/// How many builds are remembered. A forgotten one waits for the bucket.
const MAX_BUILDS: usize = 4096;

/// Marks a `GetCapabilities` request whose client should not upload its results.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UploadsFail;

/// Applies the node's [`OutageGuard`] to the gRPC calls of clients.
pub(crate) struct OutageRules {
    guard: OutageGuard,
    gate: Gate,
    /// By invocation: `true` after an `Execute`, or else `false` after an `UpdateActionResult`.
    has_executed: Cache<String, bool>,
}

impl OutageRules {
    pub(crate) fn new(guard: OutageGuard, gate: Gate) -> Self {
        Self { guard: guard.with_patience(PATIENCE), gate, has_executed: Cache::new(MAX_BUILDS) }
    }

    /// Passes an authenticated request to `next`, unless its client is better off without it.
    pub(crate) async fn answer<F: Future<Output = Response>>(
        &self,
        mut request: Request,
        next: impl FnOnce(Request) -> F,
    ) -> Response {
        let (operation, status): (_, fn(String) -> Status) =
            match request.uri().path().rsplit('/').next().unwrap_or_default() {
                "GetActionResult" => (Operation::Lookup, status::not_found),
                "FindMissingBlobs" if self.uses_only_cache(&request) => {
                    (Operation::Lookup, status::failed_precondition)
                }
                "Write" | "BatchUpdateBlobs" if self.uses_only_cache(&request) => {
                    (Operation::Write, status::failed_precondition)
                }
                "UpdateActionResult" if self.note_upload(&request) => {
                    (Operation::Write, status::failed_precondition)
                }
                "Execute" => {
                    self.has_executed.insert(invocation(&request), true);
                    return next(request).await;
                }
                "GetCapabilities" => {
                    let is_bazel =
                        request_metadata::is_bazel(&request_metadata::of(request.headers()));
                    if is_bazel && !self.guard.expects_writes_to_work().await {
                        request.extensions_mut().insert(UploadsFail);
                    }
                    return next(request).await;
                }
                _ => return next(request).await,
            };
        // Boxed, because the guard's timers would otherwise enlarge the future of every call.
        match Box::pin(self.guard.run(operation, next(request))).await {
            // A bucket that refuses the node fails a call at once, which the client would retry.
            Ok(response) if !(is_unavailable(&response) && self.guard.is_failing(operation)) => {
                response
            }
            _ => refuse(status(Outage.to_string())),
        }
    }

    /// Remembers that a build uploads results. Returns whether it uses only the cache.
    fn note_upload(&self, request: &Request) -> bool {
        let invocation = invocation(request);
        if !invocation.is_empty() {
            let Ok(_) =
                self.has_executed.get_or_insert_with(&invocation, || Ok::<_, Infallible>(false));
        }
        self.uses_only_cache(request)
    }

    fn uses_only_cache(&self, request: &Request) -> bool {
        let rights = self.gate.policy().rights_anywhere(&caller::of(request.extensions()));
        rights.allows_any(Rights::UPLOAD) && !rights.allows_any(Rights::EXECUTE.with(Rights::WORK))
            || !self.has_executed.is_empty()
                && self.has_executed.get(&invocation(request)) == Some(false)
    }
}

fn invocation(request: &Request) -> String {
    request_metadata::of(request.headers()).invocation
}

/// A call that fails before its first message has its status among the headers.
fn is_unavailable(response: &Response) -> bool {
    let status = response.headers().get("grpc-status");
    status.is_some_and(|code| Code::from_bytes(code.as_bytes()) == Code::Unavailable)
}
