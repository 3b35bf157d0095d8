//! Lets builds that use only the cache go on without it while the bucket is down (ADR 123).
//!
//! Their lookups miss, and their uploads fail with a status that clients do not retry. Remote
//! execution sends its inputs by the same calls, and must keep waiting instead. So an upload is
//! given up only for a caller that may not execute, for the files of build events, or for a build
//! that has uploaded a result and executed nothing. A Bazel that starts during an outage is told
//! not to upload its results at all.
//!
//! A bucket that refuses the node fails a call at once, and Bazel would use up its retries within
//! seconds. So Bazel gets that failure as late as it would from a silent bucket, or when the bucket
//! works again (ADR 137).

use std::{convert::Infallible, time::Duration};

use axum::{extract::Request, response::Response};
use bbb_access::{Gate, Operation, Outage, OutageGuard, Rights};
use bbb_reapi::REQUEST_METADATA_HEADER;
use futures::FutureExt as _;
use quick_cache::sync::Cache;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use crate::{caller, request_metadata, status, wire::refuse};

/// Waiting through a shorter outage costs less than building what is cached.
const PATIENCE: Duration = Duration::from_secs(15);
/// How long the stores retry a silent bucket. It is below Bazel's default `--remote_timeout`.
const MAX_HOLD: Duration = Duration::from_secs(50);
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
        let next = |request| self.holding_failure(request, next);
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
            // Only the failures of Bazel's calls are held until the guard gives up.
            Ok(response) if !(is_unavailable(&response) && self.guard.is_failing(operation)) => {
                response
            }
            _ => refuse(status(Outage.to_string())),
        }
    }

    /// Passes a request to `next`. If the call is Bazel's and fails during an outage, holds the
    /// response back. Other clients may not retry, and would only fail later.
    fn holding_failure<F: Future<Output = Response>>(
        &self,
        request: Request,
        next: impl FnOnce(Request) -> F,
    ) -> impl Future<Output = Response> {
        let deadline = Instant::now() + MAX_HOLD;
        let metadata = request.headers().get(REQUEST_METADATA_HEADER).cloned();
        next(request).then(move |response| async move {
            if is_unavailable(&response)
                && request_metadata::is_bazel(&request_metadata::parse(metadata.as_ref()))
            {
                // Boxed, because it would otherwise enlarge the future of every call.
                let _still_fails =
                    Box::pin(timeout_at(deadline, self.guard.until_bucket_works())).await;
            }
            response
        })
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
    use std::{ops::Range, sync::Arc};

    use base64::prelude::*;
    use bbb_access::{AccessRules, BucketState};
    use bbb_reapi::proto::reapi::{RequestMetadata, ToolDetails};
    use bbb_store::Instances;
    use futures::future::BoxFuture;
    use prost::Message as _;
    use tokio::time::sleep;

    use super::*;

    #[derive(Debug)]
    struct DownDuring(Range<Instant>);

    impl BucketState for DownDuring {
        fn down_since(&self) -> Option<Instant> {
            self.0.contains(&Instant::now()).then_some(self.0.start)
        }
        fn failing_writes_since(&self) -> Option<Instant> {
            None
        }
        fn watch(&self) {}
        fn has_just_answered(&self) -> bool {
            false
        }
        fn is_reachable(&self) -> BoxFuture<'_, bool> {
            Box::pin(async { self.down_since().is_none() })
        }
    }

    fn rules() -> OutageRules {
        rules_for_outage_of(Duration::from_hours(1))
    }

    fn rules_for_outage_of(length: Duration) -> OutageRules {
        let gate = Gate::new(AccessRules::open(), Arc::new(Instances::new(|_| unreachable!())));
        let bucket = DownDuring(Instant::now()..Instant::now() + length);
        OutageRules::new(OutageGuard::new(Arc::new(bucket)), gate)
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
        for fails_after_s in [0, 50] {
            let rules = rules();
            for waits_s in [15, 0] {
                let answer = call(&rules, "a", "GetActionResult", fails_after_s).await;
                assert_eq!(answer, (Code::NotFound, waits_s), "{fails_after_s}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_costs_bazel_as_few_retries_as_a_silence() {
        for method in ["FindMissingBlobs", "Write", "Read", "Execute"] {
            let rules = rules_for_outage_of(Duration::from_secs(120));
            for (fails_after_s, waits_s) in [(0, 50), (50, 50), (0, 20), (0, 0)] {
                let answer = call(&rules, "a", method, fails_after_s).await;
                assert_eq!(answer, (Code::Unavailable, waits_s), "{method}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn other_clients_get_a_refusal_at_once_and_later_a_miss() {
        let rules = rules();
        for expected in [Code::Unavailable, Code::NotFound] {
            let began = Instant::now();
            let service = async |_| refuse(status::unavailable("no bucket"));
            let response = rules.answer(request("buck2", "a", "GetActionResult"), service).await;
            let code = Status::from_header_map(response.headers()).unwrap().code();
            assert_eq!((code, began.elapsed()), (expected, Duration::ZERO));
            sleep(PATIENCE).await;
        }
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
