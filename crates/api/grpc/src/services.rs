//! Assembles gRPC services and HTTP pages into routers, which the node passes to a port.
//!
//! [`Services::new`] builds the router for clients and [`Services::for_nodes`] the one for other nodes.
//! Neither can reach the other's services.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::Request,
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::get,
};
use bbb_access::{Caller, Gate};
use bbb_build_events::Ingest;
use bbb_lifecycle::{Stop, TaskGroup};
use bbb_logs::Logs;
use bbb_port::{Application, GrpcHealth, Health, Routes, health, status::is_grpc};
use bbb_tracker::Tracker;
use futures::future::{BoxFuture, join, join_all};
use http::{StatusCode, Uri};
use tokio::time::interval;
use tonic::server::NamedService;
use tower::{Service, ServiceExt as _, util::MapRequestLayer};

use crate::{
    Budget, Budgets, ServiceContext, Settings, action_cache,
    asset::Asset,
    build_events,
    bytestream::{self, Uploads},
    capabilities, cas,
    early_refusal::{EarlyRefusal, RouteRule},
    limits::{MAX_MESSAGE_BYTES, MAX_SMALL_MESSAGE_BYTES},
    logstream::LogStreams,
    methods, reflection, request_metadata, status,
    wire::{Wire, counted, inflated, refuse},
};

/// The interval at which expired uploads are dropped.
const SWEEP_EVERY: Duration = Duration::from_secs(10);

/// The services and pages for one kind of caller.
pub struct Services {
    router: Router,
    replies: Budget,
    /// Answers the HTTP requests that `router` has no route for.
    site: Option<Router>,
    gzip: Budget,
    other_protocol: Option<Arc<dyn OtherProtocol>>,
    callers: Callers,
    uploads: Vec<Arc<Uploads>>,
    health: Health,
    /// `None` for other nodes, which learn each other's health by gossip.
    grpc_health: Option<GrpcHealth>,
}

/// A protocol over HTTP that shares the port. It must authenticate its callers itself.
pub trait OtherProtocol: Send + Sync + 'static {
    /// Answers `request`, or returns it if it does not belong to the protocol.
    ///
    /// # Errors
    /// The request, for the pages.
    fn answer(
        self: Arc<Self>,
        request: Request,
    ) -> Result<BoxFuture<'static, Response>, Box<Request>>;
}

/// Who the requests of a router come from.
enum Callers {
    /// Clients, whom the router authenticates. With the rules of the routes for operators.
    Clients(Gate, &'static [RouteRule]),
    /// Other nodes, whom the port has authenticated.
    Nodes,
    /// Browsers only, whom the site authenticates.
    Visitors,
}

impl Services {
    /// The router for clients: the cache services, health and reflection.
    pub fn new(settings: Settings, budgets: &Budgets, gate: Gate) -> Self {
        Self::for_clients(settings, budgets, gate, None)
    }

    /// Like [`Services::new`], and also serves log streams.
    pub fn with_logs(
        settings: Settings,
        budgets: &Budgets,
        gate: Gate,
        logs: Arc<dyn Logs>,
    ) -> Self {
        Self::for_clients(settings, budgets, gate.clone(), Some(Arc::clone(&logs)))
            .with_service(LogStreams::new(gate, logs))
    }

    fn for_clients(
        settings: Settings,
        budgets: &Budgets,
        gate: Gate,
        logs: Option<Arc<dyn Logs>>,
    ) -> Self {
        let services =
            Self::blob_services(settings.max_blob_bytes, budgets, &gate, logs, &settings.tracker);
        let context = |max_message_bytes| ServiceContext {
            wire: Wire::new(budgets.requests.clone(), max_message_bytes),
            replies: budgets.replies.clone(),
            gate: gate.clone(),
            max_blob_bytes: settings.max_blob_bytes,
            tracker: settings.tracker.clone(),
        };
        let router = (services.router)
            .merge(capabilities::routes(context(MAX_SMALL_MESSAGE_BYTES), &settings))
            .merge(action_cache::routes(context(MAX_MESSAGE_BYTES), settings.client_results));
        let (reporter, health_service) = tonic_health::server::health_reporter();
        let names = vec![capabilities::NAME, bytestream::NAME, action_cache::NAME, cas::NAME];
        Self {
            router,
            gzip: budgets.gzip.clone(),
            replies: budgets.replies.clone(),
            site: None,
            other_protocol: None,
            callers: Callers::Clients(gate, &[]),
            uploads: services.uploads,
            health: services.health,
            grpc_health: Some(GrpcHealth::new(reporter, names)),
        }
        .with_reflection()
        .with_service(health_service)
    }

    /// Adds the Build Event Service.
    #[must_use]
    pub fn with_build_events(mut self, ingest: Ingest) -> Self {
        self.router = self.router.merge(build_events::routes(ingest));
        if let Some(health) = &mut self.grpc_health {
            health.add_service(build_events::NAME);
        }
        self
    }

    /// Adds the Remote Asset API.
    #[must_use]
    pub fn with_assets(self, asset: Asset) -> Self {
        let (fetch, push) = asset.into_servers();
        self.with_service(fetch).with_service(push)
    }

    /// The router for other nodes, which authenticate by certificate: read and write access to
    /// blobs and action results, and this node's logs, if any.
    pub fn for_nodes(
        max_blob_bytes: u64,
        budgets: &Budgets,
        gate: Gate,
        logs: Option<Arc<dyn Logs>>,
    ) -> Self {
        let mut services =
            Self::blob_services(max_blob_bytes, budgets, &gate, logs, &Tracker::default());
        let wire = Wire::new(budgets.requests.clone(), MAX_MESSAGE_BYTES);
        let replies = budgets.replies.clone();
        let context =
            ServiceContext { wire, replies, gate, max_blob_bytes, tracker: Tracker::default() };
        services.router = services.router.merge(action_cache::routes(context, true));
        services
    }

    /// A router for other nodes that serves only blobs. The node uses it for reads that must stay in
    /// its local cache.
    pub fn for_nodes_local(max_blob_bytes: u64, budgets: &Budgets, gate: Gate) -> Self {
        Self::blob_services(max_blob_bytes, budgets, &gate, None, &Tracker::default())
    }

    fn blob_services(
        max_blob_bytes: u64,
        budgets: &Budgets,
        gate: &Gate,
        logs: Option<Arc<dyn Logs>>,
        tracker: &Tracker,
    ) -> Self {
        let context = || ServiceContext {
            wire: Wire::new(budgets.requests.clone(), MAX_MESSAGE_BYTES),
            replies: budgets.replies.clone(),
            gate: gate.clone(),
            max_blob_bytes,
            tracker: tracker.clone(),
        };
        let uploads = Arc::new(Uploads::new(budgets.uploads.clone()));
        let router = Router::new()
            .merge(bytestream::routes(
                context(),
                Arc::clone(&uploads),
                budgets.compressed.clone(),
                logs,
            ))
            .merge(cas::routes(context()));
        Self {
            router,
            gzip: budgets.gzip.clone(),
            replies: budgets.replies.clone(),
            callers: Callers::Nodes,
            site: None,
            other_protocol: None,
            uploads: vec![uploads],
            health: Health::default(),
            grpc_health: None,
        }
    }

    /// Adds reflection. A failure is only logged, because no other service depends on it.
    fn with_reflection(self) -> Self {
        match (reflection::v1(), reflection::v1alpha()) {
            (Ok(v1), Ok(v1alpha)) => self.with_service(v1).with_service(v1alpha),
            (Err(error), _) | (_, Err(error)) => {
                tracing::warn!(%error, "Failed to decode service descriptors; continuing without gRPC reflection");
                self
            }
        }
    }

    /// Adds a gRPC service. Its requests carry [`RequestMetadata`](bbb_reapi::RequestMetadata) as
    /// an extension.
    #[must_use]
    pub fn with_service<S>(mut self, service: S) -> Self
    where
        S: Service<http::Request<tonic::body::Body>, Error = Infallible>
            + NamedService
            + Clone
            + Send
            + Sync
            + 'static,
        S::Response: IntoResponse,
        S::Future: Send + 'static,
    {
        let service = service.map_request(|mut request: Request| {
            let metadata = request_metadata::of(request.headers());
            request.extensions_mut().insert(metadata);
            request.map(tonic::body::Body::new)
        });
        let replies = self.replies.clone();
        let service =
            service.map_response(move |response| counted(response.into_response(), &replies));
        self.router = self.router.route_service(&format!("/{}/{{*method}}", S::NAME), service);
        if let Some(health) = &mut self.grpc_health {
            health.add_service(S::NAME);
        }
        self
    }

    /// Reports `health` instead of a state of their own.
    #[must_use]
    pub fn with_health(self, health: Health) -> Self {
        Self { health, ..self }
    }

    /// Adds HTTP routes for operators, which need the same credentials as gRPC calls. `rules` has the rights
    /// that each needs.
    #[must_use]
    pub fn with_operator_routes(mut self, routes: Router, rules: &'static [RouteRule]) -> Self {
        if let Callers::Clients(_, known) = &mut self.callers {
            *known = rules;
        }
        self.router = self.router.merge(routes);
        self
    }

    /// Lets `site`, the pages for browsers, answer every other HTTP request. The early refusal does not apply to it,
    /// because browsers cannot send a header: `site` must authenticate its callers itself.
    #[must_use]
    pub fn with_site(self, site: Option<Router>) -> Self {
        Self { site, ..self }
    }

    /// Offers `protocol` each HTTP request that has no route here, before the site gets it.
    #[must_use]
    pub fn with_other_protocol(self, protocol: Arc<dyn OtherProtocol>) -> Self {
        Self { other_protocol: Some(protocol), ..self }
    }

    /// The services of a port that serves nothing but `site`.
    pub fn only_site(site: Router) -> Self {
        Self {
            router: Router::new(),
            site: Some(site),
            other_protocol: None,
            gzip: Budget::new(0),
            replies: Budget::new(0),
            callers: Callers::Visitors,
            uploads: Vec::new(),
            health: Health::default(),
            grpc_health: None,
        }
    }

    /// Nests `others` under a path prefix, such as `/near` for reads from the local cache. Callers are
    /// authenticated as those of `self`.
    #[must_use]
    pub fn with_services_under(mut self, prefix: &str, others: Self) -> Self {
        self.router = self.router.nest(prefix, others.router.fallback(unknown));
        self.uploads.extend(others.uploads);
        self
    }

    /// Builds the final router, and adds `/healthz` for clients. Uploads can be resumed only if a port starts the
    /// services instead.
    pub fn into_router(self, stop: Stop) -> Router {
        let health = self.health;
        let page = async move |uri: Uri| health.page(&uri, stop.is_requested());
        let router = match self.grpc_health {
            Some(_) => self.router.route(health::PATH, get(page)),
            None => self.router,
        };
        let inflate = move |request| inflated(request, &self.gzip);
        let router = router.fallback(unknown).layer(MapRequestLayer::new(inflate));
        let api = self.callers.authenticating(router);
        if self.site.is_none() && self.other_protocol.is_none() {
            return api;
        }
        let site = self.site.unwrap_or_else(|| api.clone());
        let other_protocol = self.other_protocol;
        api.clone().fallback(async move |request: Request| {
            if is_grpc(request.headers()) {
                return api.oneshot(request).await;
            }
            let Some(protocol) = other_protocol else { return site.oneshot(request).await };
            match protocol.answer(request) {
                Ok(response) => Ok(response.await),
                Err(request) => site.oneshot(*request).await,
            }
        })
    }
}

impl Callers {
    /// Wraps `router` in the layer that attaches a [`Caller`] to each request.
    fn authenticating(self, router: Router) -> Router {
        match self {
            Self::Clients(gate, rules) if !gate.policy().is_open() => {
                let early_refusal = Arc::new(EarlyRefusal::new(gate, rules));
                router.layer(middleware::from_fn(move |request: Request, next: Next| {
                    let early_refusal = Arc::clone(&early_refusal);
                    async move {
                        let (mut head, body) = request.into_parts();
                        match early_refusal.check(&mut head).await {
                            Some(refusal) => refusal,
                            None => next.run(Request::from_parts(head, body)).await,
                        }
                    }
                }))
            }
            Self::Nodes => router.layer(MapRequestLayer::new(|mut request: Request| {
                request.extensions_mut().insert(Caller::NODE);
                request
            })),
            Self::Clients(..) | Self::Visitors => router,
        }
    }
}

impl Application for Services {
    fn health(&self) -> Health {
        self.health.clone()
    }

    fn grpc_health(&self) -> Option<GrpcHealth> {
        self.grpc_health.clone()
    }

    fn start(self: Box<Self>, tasks: &TaskGroup) -> Routes {
        tasks.spawn("uploads", maintain_uploads(self.uploads.clone(), tasks.stop()));
        Routes { router: self.into_router(tasks.stop()), classify: methods::classify }
    }
}

/// Polls interrupted uploads and drops the expired ones, until `stop`.
async fn maintain_uploads(tables: Vec<Arc<Uploads>>, stop: Stop) {
    let mut ticks = interval(SWEEP_EVERY);
    let driving = join_all(tables.iter().map(|uploads| uploads.drive()));
    let sweeping = async {
        loop {
            ticks.tick().await;
            tables.iter().for_each(|uploads| uploads.sweep());
        }
    };
    stop.until_requested(join(driving, sweeping)).await;
}

/// The fallback for unknown paths.
async fn unknown(request: Request) -> Response {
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
