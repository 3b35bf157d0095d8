//! A node's readiness as load balancers see it: `GET /healthz` and `grpc.health.v1.Health`.
//!
//! Both report the same state and nothing else, so neither needs `--required_header`.

use std::{
    fmt,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use bbb_sync::lock;
use http::{StatusCode, Uri};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tonic_health::{ServingStatus, server::HealthReporter};

/// The path of the health page.
pub const PATH: &str = "/healthz";

/// How long an unfit node answers 503 before it sends its clients away. A load balancer that has
/// not noticed yet would send them back, and use up their retries.
pub const BALANCER_LAG: Duration = Duration::from_secs(5);

/// The condition of a node. It answers calls in every state but [`Self::Unfit`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HealthState {
    /// The node is ready.
    #[default]
    Ok,
    /// The disk is full and eviction cannot free space.
    DiskFull,
    /// Writes to the disk fail for another reason.
    DiskFailing,
    /// The bucket is gone, does not answer or refuses this node.
    BucketFailing,
    /// The node should have peers and has none.
    NoPeers,
    /// The node has another problem, with this name, which sending its clients elsewhere would not
    /// cure.
    Degraded(&'static str),
    /// The node has stepped aside, because it cannot work and other nodes can.
    Unfit,
    /// The node has not met the other nodes yet, so its lookups wait.
    Starting,
    /// The node is draining. This state is final.
    Stopping,
}

impl HealthState {
    /// All states but [`Self::Degraded`].
    pub const ALL: [Self; 8] = [
        Self::Ok,
        Self::DiskFull,
        Self::DiskFailing,
        Self::BucketFailing,
        Self::NoPeers,
        Self::Unfit,
        Self::Starting,
        Self::Stopping,
    ];

    /// Whether a load balancer should send the node new connections.
    ///
    /// A failing bucket or a wrong key usually affects all nodes. Removing all of them would fail
    /// every build at once, whereas calls that wait for the bucket outlast a short outage.
    pub const fn is_ready(self) -> bool {
        matches!(self, Self::Ok | Self::BucketFailing | Self::NoPeers | Self::Degraded(_))
    }

    /// The state in words.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::DiskFull => "disk full",
            Self::DiskFailing => "disk failing",
            Self::BucketFailing => "bucket failing",
            Self::NoPeers => "no peers",
            Self::Degraded(name) => name,
            Self::Unfit => "unfit",
            Self::Starting => "starting",
            Self::Stopping => "stopping",
        }
    }
}

impl fmt::Display for HealthState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A shared handle to a node's [`HealthState`].
#[derive(Clone, Debug, Default)]
pub struct Health {
    state: watch::Sender<HealthState>,
    last_queried: Arc<Mutex<Option<Instant>>>,
    first_client: Arc<OnceLock<()>>,
}

impl Health {
    /// The current state.
    pub fn state(&self) -> HealthState {
        *self.state.borrow()
    }

    /// Records that an operator or a health check wants to know the state.
    pub fn record_query(&self) {
        *lock(&self.last_queried) = Some(Instant::now());
    }

    /// The time of the last [`Health::record_query`]. Checks that cost money pause while nobody
    /// asks.
    pub fn last_queried(&self) -> Option<Instant> {
        *lock(&self.last_queried)
    }

    /// Records that a build tool has called this node.
    pub fn record_client(&self) {
        self.first_client.get_or_init(|| ());
    }

    /// Whether any build tool has, which shows that it or a load balancer knows this node.
    pub fn has_had_clients(&self) -> bool {
        self.first_client.get().is_some()
    }

    /// Changes the state, unless the node is already stopping.
    pub fn set(&self, new: HealthState) {
        self.state.send_if_modified(|state| {
            *state != HealthState::Stopping && std::mem::replace(state, new) != new
        });
    }

    /// Sets `is_refusing` while the node has been unfit for [`BALANCER_LAG`]. Never returns.
    pub(crate) async fn refuse_while_unfit(self, is_refusing: watch::Sender<bool>) {
        let mut states = self.state.subscribe();
        while states.wait_for(|state| *state == HealthState::Unfit).await.is_ok() {
            sleep(BALANCER_LAG).await;
            is_refusing.send_replace(true);
            let is_back = |state: &_| !matches!(state, HealthState::Unfit | HealthState::Stopping);
            let _never_closed = states.wait_for(is_back).await.is_ok();
            is_refusing.send_replace(false);
        }
    }

    /// The response to `GET /healthz`. With the query `strict`, every state but `ok` is an error.
    pub fn page(&self, uri: &Uri, is_port_closing: bool) -> (StatusCode, String) {
        self.record_query();
        let state = if is_port_closing { HealthState::Stopping } else { self.state() };
        let is_strict = uri.query().is_some_and(|query| query.starts_with("strict"));
        let is_good = if is_strict { state == HealthState::Ok } else { state.is_ready() };
        let code = if is_good { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        (code, format!("{state}\n"))
    }
}

/// Publishes a [`Health`] through the gRPC health service.
#[derive(Clone)]
pub struct GrpcHealth {
    reporter: HealthReporter,
    services: Vec<&'static str>,
}

impl GrpcHealth {
    /// Reports through `reporter` for the services with these full names.
    pub fn new(reporter: HealthReporter, services: Vec<&'static str>) -> Self {
        Self { reporter, services }
    }

    /// Also reports for the service with this full name.
    pub fn add_service(&mut self, name: &'static str) {
        self.services.push(name);
    }

    /// Publishes every state of `health`. Runs until it is dropped.
    pub(crate) async fn follow(&self, health: &Health) {
        let mut changes = health.state.subscribe();
        loop {
            self.publish(health.state()).await;
            // `health` is a sender, so the channel stays open.
            let _ = changes.changed().await;
        }
    }

    /// Sets the status of every service and of the server as a whole.
    pub(crate) async fn publish(&self, state: HealthState) {
        let status =
            if state.is_ready() { ServingStatus::Serving } else { ServingStatus::NotServing };
        for service in self.services.iter().chain(&[""]) {
            self.reporter.set_service_status(*service, status).await;
        }
    }
}
