//! Decides which calls of clients the port refuses before a service sees them: all while the node
//! is unfit, and those beyond its limits. Health checks, metrics and `status` are always answered.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, StatusCode, header::VIA};
use tokio::sync::watch;
use tonic::Status;

use crate::{
    application::{CallKind, CallType},
    health, status,
};

/// The use of a limited resource.
#[derive(Debug)]
pub struct Usage {
    used: AtomicUsize,
    limit: usize,
}

impl Usage {
    const fn new(limit: usize) -> Self {
        Self { used: AtomicUsize::new(0), limit }
    }

    /// How much is in use now.
    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// From this use on, the port refuses calls.
    pub const fn limit(&self) -> usize {
        self.limit
    }

    pub(crate) fn take(&self) {
        self.used.fetch_add(1, Relaxed);
    }

    pub(crate) fn release(&self) {
        self.used.fetch_sub(1, Relaxed);
    }
}

/// The load of a port's clients, and whether the port serves them.
#[derive(Debug)]
pub struct Admission {
    /// The connections with an open call. Idle ones are closed when their slots are needed.
    pub busy_connections: Usage,
    /// The calls that wait for an action, such as `Execute`.
    pub operations: Usage,
    /// Whether the node is unfit, and sends its clients away.
    pub(crate) is_refusing: watch::Sender<bool>,
}

impl Admission {
    pub(crate) fn new(max_connections: usize, max_operations: usize) -> Arc<Self> {
        Arc::new(Self {
            busy_connections: Usage::new(max_connections),
            operations: Usage::new(max_operations),
            is_refusing: watch::Sender::new(false),
        })
    }

    /// The reason not to serve a call, if there is one.
    pub(crate) fn refusal(&self, path: &str, kind: Option<CallKind>) -> Option<Status> {
        if *self.is_refusing.borrow() && !is_diagnostic(path) {
            return Some(unfit());
        }
        let limit = self.operations.limit;
        (kind?.call_type == CallType::Operation && self.operations.used() >= limit).then(|| {
            let advice = "raise its --memory, add nodes, or lower the clients' --jobs";
            status::exhausted(
                "operations",
                format!("the node is at its limit of {limit} waiting actions: {advice}"),
            )
        })
    }

    /// Whether a request gets no answer at all. nginx makes no health checks, and avoids a node
    /// only after such a failure. Any answer would make an unfit node its least busy one.
    pub(crate) fn resets(&self, path: &str, headers: &HeaderMap) -> bool {
        *self.is_refusing.borrow()
            && !is_diagnostic(path)
            && headers.get(VIA).is_some_and(|proxy| proxy.as_bytes().ends_with(b" nginx"))
    }

    /// The status for a call on a connection that has got no slot.
    pub(crate) fn no_slot(&self) -> Status {
        let limit = self.busy_connections.limit;
        let advice = "raise its --memory or its limit of open files";
        status::exhausted(
            "connections",
            format!("the node is at its limit of {limit} busy connections: {advice}"),
        )
    }

    /// Resolves when the port next begins to send its clients away.
    pub(crate) fn next_refusal(&self) -> impl Future<Output = ()> + use<> {
        let mut is_refusing = self.is_refusing.subscribe();
        async move { while is_refusing.changed().await.is_ok() && !*is_refusing.borrow() {} }
    }
}

/// The cause is left out, because it can name the bucket and the caller is not authenticated.
pub(crate) fn unfit() -> Status {
    status::unavailable("this node cannot work and has stepped aside: retry on another node")
}

/// Whether a request only asks for the node's condition.
pub(crate) fn is_diagnostic(path: &str) -> bool {
    matches!(path, health::PATH | "/metrics" | "/status" | "/status.json" | "/cluster")
        || path.starts_with("/grpc.health.v1.Health/")
}

/// Answers a request with these `headers` in its own protocol.
pub(crate) fn refuse(headers: &HeaderMap, refusal: Status) -> Response {
    if status::is_grpc(headers) {
        refusal.into_http()
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", refusal.message())).into_response()
    }
}
