//! The first steps of a request: who sends it, and whether a service, another protocol or the site answers it.
//!
//! gRPC calls take these steps as plain code. Each layer of a router would cost every call a clone and a boxed future.

use std::sync::Arc;

use axum::{
    Router,
    extract::Request,
    middleware::{self, Next},
    response::{IntoResponse as _, Response},
};
use bbb_access::{Caller, Gate};
use bbb_port::status::is_grpc;
use futures::{FutureExt as _, future::BoxFuture};
use http::StatusCode;
use tower::ServiceExt as _;

use crate::{
    Budget,
    early_refusal::{EarlyRefusal, RouteRule},
    status,
    wire::{inflated, refuse},
};

/// A protocol over HTTP that shares the port. It must authenticate its callers itself.
pub trait OtherProtocol: Send + Sync + 'static {
    /// Answers `request`, or returns it if it does not belong to the protocol.
    ///
    /// # Errors
    /// The request, for the routes and the pages.
    fn answer(
        self: Arc<Self>,
        request: Request,
    ) -> Result<BoxFuture<'static, Response>, Box<Request>>;
}

/// Who the requests of a router come from.
pub(crate) enum Callers {
    /// Clients, whom the router authenticates. With the rules of the routes for operators.
    Clients(Gate, &'static [RouteRule]),
    /// Other nodes, whom the port has authenticated.
    Nodes,
    /// Browsers only, whom the site authenticates.
    Visitors,
}

/// Sends each request on its way.
pub(crate) struct Entrance {
    admission: Arc<Admission>,
    /// For gRPC calls that have been admitted.
    services: Router,
    other_protocol: Option<Arc<dyn OtherProtocol>>,
    /// For the remaining requests: the routes behind the admission, and then the site.
    routes: Router,
}

/// What happens to a request before a route of the API gets it.
struct Admission {
    is_from_node: bool,
    /// `None` if callers need no credential.
    early_refusal: Option<EarlyRefusal>,
    gzip: Budget,
}

impl Entrance {
    pub(crate) fn new(
        api: Router,
        callers: Callers,
        gzip: Budget,
        other_protocol: Option<Arc<dyn OtherProtocol>>,
        site: Option<Router>,
    ) -> Self {
        let is_from_node = matches!(callers, Callers::Nodes);
        let early_refusal = match callers {
            Callers::Clients(gate, rules) if !gate.policy().is_open() => {
                Some(EarlyRefusal::new(gate, rules))
            }
            _ => None,
        };
        let admission = Arc::new(Admission { is_from_node, early_refusal, gzip });
        // Without a state, axum would build a route anew for each request.
        let services = api.fallback(unknown).with_state(());
        let of_routes = Arc::clone(&admission);
        let mut routes = services.clone().layer(middleware::from_fn(move |request, next: Next| {
            Arc::clone(&of_routes).admit(request, |request| next.run(request))
        }));
        if let Some(site) = site {
            routes = routes.fallback_service(site.with_state(()));
        }
        Self { admission, services, other_protocol, routes }
    }

    pub(crate) fn answer(&self, mut request: Request) -> BoxFuture<'static, Response> {
        let by = |router: &Router| {
            let router = router.clone();
            |request| router.oneshot(request).map(|Ok(response)| response)
        };
        if is_grpc(request.headers()) {
            return Arc::clone(&self.admission).admit(request, by(&self.services)).boxed();
        }
        if let Some(protocol) = &self.other_protocol {
            match Arc::clone(protocol).answer(request) {
                Ok(response) => return response,
                Err(other) => request = *other,
            }
        }
        by(&self.routes)(request).boxed()
    }
}

impl Admission {
    /// Refuses a request, or passes it to `next` with its [`Caller`].
    async fn admit<F: Future<Output = Response>>(
        self: Arc<Self>,
        request: Request,
        next: impl FnOnce(Request) -> F,
    ) -> Response {
        let (mut head, body) = request.into_parts();
        if self.is_from_node {
            head.extensions.insert(Caller::NODE);
        }
        if let Some(early_refusal) = &self.early_refusal
            && let Some(refusal) = early_refusal.check(&mut head).await
        {
            return refusal;
        }
        next(inflated(Request::from_parts(head, body), &self.gzip)).await
    }
}

/// The fallback for unknown paths.
pub(crate) async fn unknown(request: Request) -> Response {
    let path = request.uri().path();
    if is_grpc(request.headers()) {
        refuse(status::unimplemented(format!("unknown method {path}")))
    } else {
        (
            StatusCode::NOT_FOUND,
            "no such page; a node has /api/v1/scale, /status, /cluster, /distrust, /healthz and /metrics\n",
        )
            .into_response()
    }
}
