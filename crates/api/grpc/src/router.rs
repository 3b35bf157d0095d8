//! Routes each request to a gRPC service, an HTTP tool cache, an operator route or the web UI.
//! Requests for the services and operator routes are first authenticated and gzip-decoded.
//!
//! For gRPC calls these steps are plain function calls, because each axum layer would cost every
//! call a clone and a boxed future.

use std::sync::Arc;

use axum::{
    Router,
    extract::Request,
    middleware::{self, Next},
    response::{IntoResponse as _, Response},
};
use bbb_access::{Caller, Gate};
use bbb_port::Health;
use bbb_port::status::is_grpc;
use futures::{FutureExt as _, future::BoxFuture};
use http::StatusCode;
use tower::ServiceExt as _;

use crate::{
    Budget,
    early_refusal::{AuthCheck, RouteRule},
    methods::Method,
    outage::OutageRules,
    status,
    wire::{inflated, refuse},
};

/// A protocol over HTTP that shares the port, such as a tool cache. It must authenticate its
/// callers itself.
pub trait OtherProtocol: Send + Sync + 'static {
    /// Answers `request`, or returns it if it does not belong to the protocol.
    ///
    /// # Errors
    /// Returns the request, so that the operator routes and the web UI can handle it.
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
    /// Browsers only, whom the web UI authenticates.
    Browsers,
}

/// The top-level request handler of a port.
pub(crate) struct RequestRouter {
    api_middleware: Arc<ApiMiddleware>,
    /// For gRPC calls that have been admitted.
    services: Router,
    other_protocol: Option<Arc<dyn OtherProtocol>>,
    /// Serves the remaining requests: the API routes with [`ApiMiddleware`], and the web UI as the
    /// fallback.
    routes: Router,
    health: Health,
}

/// Authenticates a request and decodes gzip before an API handler runs.
struct ApiMiddleware {
    is_from_node: bool,
    /// `None` for other nodes, and for browsers.
    auth_check: Option<AuthCheck>,
    /// `None` without a bucket, and for other nodes.
    outage: Option<OutageRules>,
    gzip: Budget,
}

impl RequestRouter {
    pub(crate) fn new(
        api: Router,
        callers: Callers,
        outage: Option<OutageRules>,
        gzip: Budget,
        other_protocol: Option<Arc<dyn OtherProtocol>>,
        web_ui: Option<Router>,
        health: Health,
    ) -> Self {
        let is_from_node = matches!(callers, Callers::Nodes);
        let auth_check = match callers {
            Callers::Clients(gate, rules) => Some(AuthCheck::new(gate, rules)),
            Callers::Nodes | Callers::Browsers => None,
        };
        let api_middleware = Arc::new(ApiMiddleware { is_from_node, auth_check, outage, gzip });
        // Without a state, axum would build a route anew for each request.
        let services = api.fallback(unknown).with_state(());
        let route_middleware = Arc::clone(&api_middleware);
        let mut routes = services.clone().layer(middleware::from_fn(move |request, next: Next| {
            Arc::clone(&route_middleware).admit(request, |request| next.run(request))
        }));
        if let Some(web_ui) = web_ui {
            routes = routes.fallback_service(web_ui.with_state(()));
        }
        Self { api_middleware, services, other_protocol, routes, health }
    }

    pub(crate) fn answer(&self, mut request: Request) -> BoxFuture<'static, Response> {
        let handler_of = |router: &Router| {
            let router = router.clone();
            |request| router.oneshot(request).map(|Ok(response)| response)
        };
        if is_grpc(request.headers()) {
            if !self.health.has_had_clients()
                && Method::at(request.uri().path()).is_some_and(Method::is_of_builds)
            {
                self.health.record_client();
            }
            return Arc::clone(&self.api_middleware)
                .admit(request, handler_of(&self.services))
                .boxed();
        }
        if let Some(protocol) = &self.other_protocol {
            match Arc::clone(protocol).answer(request) {
                Ok(response) => {
                    self.health.record_client();
                    return response;
                }
                Err(other) => request = *other,
            }
        }
        handler_of(&self.routes)(request).boxed()
    }
}

impl ApiMiddleware {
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
        if let Some(auth_check) = &self.auth_check
            && let Some(refusal) = auth_check.check(&mut head).await
        {
            return refusal;
        }
        let request = inflated(Request::from_parts(head, body), &self.gzip);
        match &self.outage {
            Some(outage) => outage.answer(request, next).await,
            None => next(request).await,
        }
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
