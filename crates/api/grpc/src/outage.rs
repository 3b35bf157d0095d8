//! Lets builds that use only the cache go on without it while the bucket is down (ADR 123).
//!
//! Their lookups miss, and their uploads fail with a status that clients do not retry. Remote
//! execution sends its inputs by the same calls, and must keep waiting instead. So an upload is
//! given up only for a caller that may not execute, for the files of build events, or for a build
//! that has uploaded a result and executed nothing. A Bazel that starts during an outage is told
//! not to upload its results at all.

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
        let metadata = request_metadata::of(request.headers());
        rights.allows_any(Rights::UPLOAD) && !rights.allows_any(Rights::EXECUTE.with(Rights::WORK))
            || request_metadata::is_for_build_events(&metadata)
            || self.has_executed.get(&metadata.invocation) == Some(false)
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use base64::prelude::*;
    use bbb_access::{AccessRules, BucketState};
    use bbb_reapi::{
        REQUEST_METADATA_HEADER,
        proto::reapi::{RequestMetadata, ToolDetails},
    };
    use bbb_store::Instances;
    use futures::future::BoxFuture;
    use prost::Message as _;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[derive(Debug)]
    struct DownSince(Instant);

    impl BucketState for DownSince {
        fn down_since(&self) -> Option<Instant> {
            Some(self.0)
        }
        fn failing_writes_since(&self) -> Option<Instant> {
            None
        }
        fn watch(&self) {}
        fn has_just_answered(&self) -> bool {
            false
        }
        fn is_reachable(&self) -> BoxFuture<'_, bool> {
            Box::pin(async { false })
        }
    }

    fn rules() -> OutageRules {
        let gate = Gate::new(AccessRules::default(), Arc::new(Instances::new(|_| unreachable!())));
        OutageRules::new(OutageGuard::new(Arc::new(DownSince(Instant::now()))), gate)
    }

    /// `build` is an invocation, or `INVOCATION/ACTION`.
    fn request(tool: &str, build: &str, method: &str) -> Request {
        let (build, action) = build.split_once('/').unwrap_or((build, ""));
        let tool_details = Some(ToolDetails { tool_name: tool.into(), tool_version: "9".into() });
        let metadata = RequestMetadata {
            tool_invocation_id: build.into(),
            action_id: action.into(),
            tool_details,
            ..Default::default()
        };
        let header = BASE64_STANDARD.encode(metadata.encode_to_vec());
        Request::post(format!("/service/{method}"))
            .header(REQUEST_METADATA_HEADER, header)
            .body(().into())
            .unwrap()
    }

    /// The status of a call whose service fails after so long, and the seconds that it took.
    async fn call(
        rules: &OutageRules,
        build: &str,
        method: &str,
        fails_after_s: u64,
    ) -> (Code, u64) {
        let began = Instant::now();
        let service = async |_| {
            sleep(Duration::from_secs(fails_after_s)).await;
            refuse(status::unavailable("no bucket"))
        };
        let response = rules.answer(request("bazel", build, method), service).await;
        (Status::from_header_map(response.headers()).unwrap().code(), began.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn lookups_wait_through_a_short_outage_and_then_miss_at_once() {
        let hanging = rules();
        let refusing = rules();
        assert_eq!(call(&refusing, "a", "GetActionResult", 0).await, (Code::Unavailable, 0));
        assert_eq!(call(&hanging, "a", "GetActionResult", 50).await, (Code::NotFound, 15));
        assert_eq!(call(&hanging, "a", "GetActionResult", 50).await, (Code::NotFound, 0));
        assert_eq!(call(&refusing, "a", "GetActionResult", 0).await, (Code::NotFound, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn only_builds_that_execute_nothing_lose_their_uploads() {
        let rules = rules();
        call(&rules, "mixed", "Execute", 0).await;
        for build in ["local", "mixed", ""] {
            call(&rules, build, "UpdateActionResult", 0).await;
        }
        sleep(PATIENCE).await;
        for method in ["FindMissingBlobs", "Write", "BatchUpdateBlobs"] {
            for build in ["local", "mixed/bes-upload"] {
                assert_eq!(call(&rules, build, method, 50).await, (Code::FailedPrecondition, 0));
            }
            for build in ["mixed", "unknown", ""] {
                assert_eq!(
                    call(&rules, build, method, 50).await,
                    (Code::Unavailable, 50),
                    "{build}"
                );
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_bazel_is_told_not_to_upload() {
        for (tool, is_told) in [("bazel", true), ("buck2", false)] {
            let service = async |request: Request| {
                assert_eq!(request.extensions().get::<UploadsFail>().is_some(), is_told);
                Response::default()
            };
            rules().answer(request(tool, "a", "GetCapabilities"), service).await;
        }
    }
}
