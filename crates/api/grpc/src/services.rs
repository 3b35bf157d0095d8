//! Assembles gRPC services, operator routes and the web UI into routers, which the node passes to a
//! port.
//!
//! [`Services::new`] builds the router for clients and [`Services::for_nodes`] the one for other
//! nodes. Neither can reach the other's services.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{Router, extract::Request, response::IntoResponse, routing::get};
use bbb_access::{Gate, OutageGuard};
use bbb_build_events::Ingest;
use bbb_lifecycle::{Stop, TaskGroup};
use bbb_logs::Logs;
use bbb_port::{Application, GrpcHealth, Health, Routes, health};
use bbb_tracker::Tracker;
use futures::future::{join, join_all};
use http::Uri;
use tokio::time::interval;
use tonic::server::NamedService;
use tower::{Service, ServiceExt as _};

use crate::{
    Budget, Budgets, ServiceContext, Settings, action_cache,
    asset::AssetService,
    build_events,
    bytestream::{self, Uploads},
    capabilities, cas,
    early_refusal::RouteRule,
    limits::{MAX_MESSAGE_BYTES, MAX_SMALL_MESSAGE_BYTES},
    logstream::LogStreams,
    methods,
    outage::OutageRules,
    reflection, request_metadata,
    router::{Callers, OtherProtocol, RequestRouter, unknown},
    wire::{RequestReader, counted},
};

/// The interval at which expired uploads are dropped.
const UPLOAD_EXPIRY_INTERVAL: Duration = Duration::from_secs(10);

/// The services and pages for one kind of caller.
pub struct Services {
    router: Router,
    replies: Budget,
    /// The web UI, which gets the HTTP requests that `router` has no route for.
    web_ui: Option<Router>,
    gzip: Budget,
    other_protocol: Option<Arc<dyn OtherProtocol>>,
    callers: Callers,
    outage: Option<OutageRules>,
    uploads: Vec<Arc<Uploads>>,
    health: Health,
    /// `None` for other nodes, which learn each other's health by gossip.
    grpc_health: Option<GrpcHealth>,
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
        let context =
            context(budgets, gate.clone(), settings.max_blob_bytes, settings.tracker.clone());
        let services = Self::blob_services(&context, budgets, logs);
        let wire = RequestReader::new(budgets.requests.clone(), MAX_SMALL_MESSAGE_BYTES);
        let router = (services.router)
            .merge(capabilities::routes(ServiceContext { wire, ..context.clone() }, &settings))
            .merge(action_cache::routes(context, settings.client_results));
        let (reporter, health_service) = tonic_health::server::health_reporter();
        let names = vec![capabilities::NAME, bytestream::NAME, action_cache::NAME, cas::NAME];
        Self {
            router,
            callers: Callers::Clients(gate, &[]),
            grpc_health: Some(GrpcHealth::new(reporter, names)),
            ..services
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
    pub fn with_assets(self, asset: AssetService) -> Self {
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
        let context = context(budgets, gate, max_blob_bytes, Tracker::default());
        let mut services = Self::blob_services(&context, budgets, logs);
        let accepts_results = true;
        services.router = services.router.merge(action_cache::routes(context, accepts_results));
        services
    }

    /// A router for other nodes that serves only blobs. The node uses it for reads that must stay
    /// in its local cache.
    pub fn for_nodes_local(max_blob_bytes: u64, budgets: &Budgets, gate: Gate) -> Self {
        let context = context(budgets, gate, max_blob_bytes, Tracker::default());
        Self::blob_services(&context, budgets, None)
    }

    fn blob_services(
        context: &ServiceContext,
        budgets: &Budgets,
        logs: Option<Arc<dyn Logs>>,
    ) -> Self {
        let uploads = Arc::new(Uploads::new(budgets.uploads.clone()));
        let compressed = budgets.compressed.clone();
        let router = bytestream::routes(context.clone(), Arc::clone(&uploads), compressed, logs)
            .merge(cas::routes(context.clone()));
        Self {
            router,
            gzip: budgets.gzip.clone(),
            replies: budgets.replies.clone(),
            callers: Callers::Nodes,
            web_ui: None,
            other_protocol: None,
            outage: None,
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
                tracing::warn!(
                    id = "reflection_failed", %error,
                    "Failed to decode service descriptors; continuing without gRPC reflection. Please report this bug"
                );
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

    /// Uses `health` as the state that health checks report.
    #[must_use]
    pub fn with_health(self, health: Health) -> Self {
        Self { health, ..self }
    }

    /// With a `guard`, builds that use only the cache do not wait for a bucket that is down.
    #[must_use]
    pub fn with_outage_guard(self, guard: Option<OutageGuard>, gate: Gate) -> Self {
        Self { outage: guard.map(|guard| OutageRules::new(guard, gate)), ..self }
    }

    /// Adds HTTP routes for operators, which need the same credentials as gRPC calls. `rules` has
    /// the rights that each needs.
    #[must_use]
    pub fn with_operator_routes(mut self, routes: Router, rules: &'static [RouteRule]) -> Self {
        if let Callers::Clients(_, known) = &mut self.callers {
            *known = rules;
        }
        self.router = self.router.merge(routes);
        self
    }

    /// Lets the web UI answer every other HTTP request. `web_ui` must authenticate its callers
    /// itself, because browsers cannot send the header that the API requires.
    #[must_use]
    pub fn with_web_ui(self, web_ui: Option<Router>) -> Self {
        Self { web_ui, ..self }
    }

    /// Offers `protocol` each request that is no gRPC call, before the routes and the web UI get
    /// it.
    #[must_use]
    pub fn with_other_protocol(self, protocol: Arc<dyn OtherProtocol>) -> Self {
        Self { other_protocol: Some(protocol), ..self }
    }

    /// The services of a port that serves nothing but `web_ui`.
    pub fn only_web_ui(web_ui: Router) -> Self {
        Self {
            router: Router::new(),
            web_ui: Some(web_ui),
            other_protocol: None,
            outage: None,
            gzip: Budget::new(0),
            replies: Budget::new(0),
            callers: Callers::Browsers,
            uploads: Vec::new(),
            health: Health::default(),
            grpc_health: None,
        }
    }

    /// Nests `others` under a path prefix, such as `/near` for reads from the local cache. Callers
    /// are authenticated as those of `self`.
    #[must_use]
    pub fn with_services_under(mut self, prefix: &str, others: Self) -> Self {
        self.router = self.router.nest(prefix, others.router.fallback(unknown));
        self.uploads.extend(others.uploads);
        self
    }

    /// Builds the final router, and adds `/healthz` for clients. With this router, interrupted
    /// uploads cannot be resumed: that needs the background task of [`Application::start`].
    pub fn into_router(self, stop: Stop) -> Router {
        let router = Arc::new(self.into_request_router(stop));
        Router::new().fallback(move |request| router.answer(request))
    }

    fn into_request_router(self, stop: Stop) -> RequestRouter {
        let health = self.health.clone();
        let page = async move |uri: Uri| health.page(&uri, stop.is_requested());
        let router = match self.grpc_health {
            Some(_) => self.router.route(health::PATH, get(page)),
            None => self.router,
        };
        RequestRouter::new(
            router,
            self.callers,
            self.outage,
            self.gzip,
            self.other_protocol,
            self.web_ui,
            self.health,
        )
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
        let router = self.into_request_router(tasks.stop());
        Routes {
            handler: Arc::new(move |request| router.answer(request)),
            classify: methods::classify,
        }
    }
}

/// The context of a service that reads messages of the usual size.
fn context(budgets: &Budgets, gate: Gate, max_blob_bytes: u64, tracker: Tracker) -> ServiceContext {
    let wire = RequestReader::new(budgets.requests.clone(), MAX_MESSAGE_BYTES);
    ServiceContext { wire, replies: budgets.replies.clone(), gate, max_blob_bytes, tracker }
}

/// Polls interrupted uploads and drops the expired ones, until `stop`.
async fn maintain_uploads(tables: Vec<Arc<Uploads>>, stop: Stop) {
    let mut ticks = interval(UPLOAD_EXPIRY_INTERVAL);
    let driving = join_all(tables.iter().map(|uploads| uploads.drive()));
    let expiring = async {
        loop {
            ticks.tick().await;
            tables.iter().for_each(|uploads| uploads.drop_expired());
        }
    };
    stop.until_requested(join(driving, expiring)).await;
}
