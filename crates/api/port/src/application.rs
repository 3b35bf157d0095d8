//! The interface between a port and the services that it serves: a request handler, and a function
//! that classifies each call.
//!
//! A call's kind decides whether a drain waits for it, whether it starts on the connection's task
//! or gets its own, and its labels in the metrics.

use std::sync::Arc;

use axum::{Router, extract::Request, response::Response};
use bbb_lifecycle::TaskGroup;
use futures::{FutureExt as _, future::BoxFuture};
use http::HeaderMap;
use tonic::Status;
use tower::ServiceExt as _;

use crate::health::{GrpcHealth, Health};

/// Everything that a port serves to one kind of caller: to clients, or to other nodes.
pub trait Application: Send + Sync + 'static {
    /// The state that the application reports to load balancers.
    fn health(&self) -> Health;

    /// The gRPC health service among the routes, if there is one. The port keeps it up to date.
    fn grpc_health(&self) -> Option<GrpcHealth>;

    /// Starts the application's background work in `tasks`, which stop with the port.
    fn start(self: Box<Self>, tasks: &TaskGroup) -> Routes;
}

/// The routes of a started [`Application`].
#[derive(Clone)]
pub struct Routes {
    /// Answers every request.
    pub handler: RequestHandler,
    /// Runs on the connection's task before each request is routed.
    pub classify: Classify,
}

impl Routes {
    /// Routes that classify calls as these do, but answer with `router`, so that refusals are
    /// counted too.
    pub(crate) fn with_router(&self, router: Router) -> Self {
        let answer = move |request| router.clone().oneshot(request).map(|Ok(it)| it).boxed();
        Self { handler: Arc::new(answer), classify: self.classify }
    }
}

/// Handles one HTTP request.
pub type RequestHandler = Arc<dyn Fn(Request) -> BoxFuture<'static, Response> + Send + Sync>;

/// Finds the kind of a call from its path and headers. A call without a kind is a
/// [`CallType::Transfer`] and is not measured.
pub type Classify = fn(&str, &HeaderMap) -> Option<CallKind>;

/// How the port treats a call.
#[derive(Clone, Copy, Debug)]
pub struct CallKind {
    /// The label of the call's service in the metrics.
    pub service: &'static str,
    /// The label of the call's method in the metrics.
    pub method: &'static str,
    /// The type of the call.
    pub call_type: CallType,
    /// Replaces UNAVAILABLE as the status of a stream that the port interrupts while no other node
    /// continues its work.
    pub status_if_lost: Option<fn() -> Status>,
}

/// The types of calls, by how long they stay open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallType {
    /// Stays open until an action has finished, such as `Execute`.
    Operation,
    /// Stays open until the client ends it, such as a health watch.
    Subscription,
    /// Ends when its data has been transferred.
    Transfer,
    /// A transfer of a single item, which computes little before it responds or waits.
    Lookup,
}
