//! Monitors the node's health. It keeps one list of current problems ([`Finding`]), which the log,
//! `status`, `/healthz`, the web UI, the metrics, the webhook and `doctor` show.
//!
//! Each submodule watches one component and calls [`NodeHealth::report`]. [`kinds`] lists all
//! possible findings.

mod bucket;
mod capacity;
mod causes;
mod disk;
mod expiry;
mod findings;
mod fleet;
mod history;
pub mod kinds;
mod machines;
pub mod open_ports;
mod peers;
mod policy;
mod records;
mod shortcut_bans;
mod tools;
mod webhook;
mod workers;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bbb_access::Identities;
use bbb_bucket::Bucket;
use bbb_disk::Disk;
use bbb_distrust::Distrust;
use bbb_flags::Settings;
use bbb_lifecycle::TaskGroup;
use bbb_membership::{ClusterView, MemberAlerts};
use bbb_node_rpc::work::SchedulerHandle;
use bbb_port::{Admission, ClientTls, Health, HealthState};
use bbb_row_archive::RowArchive;
use bbb_sync::lock;
use bbb_telemetry::Telemetry;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use self::{
    bucket::BUCKET_CHECK_DEADLINE,
    findings::Diagnosis,
    fleet::Fleet,
    kinds::FindingKind,
    peers::PeerCheck,
    webhook::Webhook,
    workers::{WorkerCheck, WorkerSample},
};
pub use self::{bucket::WatchedBucket, findings::Finding, fleet::WORKER_KINDS, peers::PeerSources};

const UPDATE_EVERY: Duration = Duration::from_millis(250);

/// The node's findings. Clones share their state.
#[derive(Clone)]
pub struct NodeHealth {
    /// The state that `/healthz` and the gRPC health service report.
    pub healthz: Health,
    /// Whether `/healthz` reports `starting`, whatever the findings.
    is_starting: Arc<AtomicBool>,
    name: Arc<str>,
    view: Option<watch::Receiver<Arc<ClusterView>>>,
    /// This node's own findings, by the id of their kind.
    diagnoses: Arc<Mutex<BTreeMap<&'static str, Diagnosis>>>,
    /// The findings and slots of the cluster's workers, from the scheduler.
    fleet: Arc<Mutex<Fleet>>,
    /// When the latest finished round of [`bucket::watch`] began. `None` without a bucket.
    bucket_check_began: Option<watch::Sender<Instant>>,
    /// Since when the bucket fails reads, and not only writes.
    bucket_down_since: Arc<Mutex<Option<Instant>>>,
    identities: Arc<Identities>,
    /// What this node tells the other members about the machines and the webhook.
    alerts: watch::Sender<Arc<MemberAlerts>>,
    webhook: Option<Webhook>,
}

/// The components that the health checks watch.
pub struct HealthSources {
    /// The node's store.
    pub disk: Arc<Disk>,
    /// `None` if the node has only its disk.
    pub bucket: Option<Arc<Bucket>>,
    /// `None` outside a cluster.
    pub peers: Option<PeerSources>,
    /// Counts the refused actions.
    pub telemetry: Arc<Telemetry>,
    /// Knows the workers.
    pub scheduler: SchedulerHandle,
    /// Has the records that decide which results are served.
    pub distrust: Arc<Distrust>,
    /// `None` if this node records no rows.
    pub rows: Option<RowArchive>,
    /// Has the policy and the tokens.
    pub identities: Arc<Identities>,
}

impl NodeHealth {
    /// Keeps the findings up to date until `tasks` stops.
    ///
    /// # Errors
    /// If the client for `--webhook` cannot be set up.
    pub fn start(
        settings: &Settings,
        sources: HealthSources,
        tasks: &TaskGroup,
    ) -> anyhow::Result<Self> {
        let HealthSources { disk, bucket, peers, telemetry, scheduler, distrust, rows, identities } =
            sources;
        let this = Self {
            healthz: Health::default(),
            is_starting: Arc::default(),
            name: settings.node_name.as_str().into(),
            view: peers.as_ref().map(|peers| peers.view.clone()),
            diagnoses: Arc::default(),
            fleet: Arc::default(),
            bucket_check_began: bucket.as_ref().map(|_| watch::Sender::new(Instant::now())),
            bucket_down_since: Arc::default(),
            identities,
            alerts: peers.as_ref().map(|peers| peers.alerts.clone()).unwrap_or_default(),
            webhook: Webhook::new(settings)?,
        };
        if let Some(webhook) = &this.webhook {
            webhook.start(&settings.cache_dir, &this, tasks);
        }
        tasks.spawn_until_stop("machines health", machines::watch(this.clone()));
        tasks
            .spawn_until_stop("disk probe", disk::watch_for_hangs(Arc::clone(&disk), this.clone()));
        let watching = disk::watch(disk, bucket.is_some(), this.clone());
        tasks.spawn_until_stop("disk health", watching);
        if let Some(bucket) = bucket {
            let watching = bucket::watch(bucket, peers.as_ref().map(|it| it.mark), this.clone());
            tasks.spawn_until_stop("bucket health", watching);
        }
        let watching = fleet::watch(scheduler, Arc::clone(&distrust.inventory), this.clone());
        tasks.spawn_until_stop("fleet health", watching);
        let shortcut_bans = Arc::clone(&distrust.shortcut_bans);
        tasks.spawn_until_stop(
            "cold tools health",
            shortcut_bans::watch(shortcut_bans, this.clone()),
        );
        tasks.spawn_until_stop("records health", records::watch(distrust, this.clone()));
        tasks.spawn_until_stop("policy health", policy::watch(this.clone()));
        if let Some(archive) = rows {
            tasks.spawn_until_stop("history health", history::watch(archive, this.clone()));
        }
        let mut peer_check = peers.map(PeerCheck::new);
        let mut workers = WorkerCheck::new(!settings.worker_wait.is_zero());
        let own_slots = settings.worker_slots as u64;
        let health = this.clone();
        let stop = tasks.stop();
        tasks.spawn("health", async move {
            while stop.until_requested(sleep(UPDATE_EVERY)).await.is_some() {
                if let Some(peer_check) = &mut peer_check {
                    peer_check.report(&health);
                }
                let slots = own_slots + lock(&health.fleet).external_slots;
                health.check_workers(&mut workers, slots, telemetry.metrics.refusals());
            }
        });
        Ok(this)
    }

    /// The route of `status --test_webhook`.
    pub fn routes(&self) -> axum::Router {
        webhook::routes(self.webhook.clone())
    }

    /// Sets the finding of this kind, with what was observed, or clears it. A cause is lowercase
    /// and has no full stop.
    pub fn report(&self, kind: &'static FindingKind, cause: Option<String>) {
        self.set(kind, cause.map(|cause| Diagnosis { cause, remedy: kind.remedy.to_owned() }));
    }

    /// Sets the finding of this kind, with a remedy that fits this very cause.
    pub fn report_with_remedy(&self, kind: &'static FindingKind, cause: String, remedy: String) {
        self.set(kind, Some(Diagnosis { cause, remedy }));
    }

    /// Reports when the certificate in `tls` or a token will soon expire.
    pub fn watch_expiry(&self, tls: Option<Arc<ClientTls>>, tasks: &TaskGroup) {
        tasks.spawn_until_stop("expiry health", expiry::watch(tls, self.clone()));
    }

    /// Reports when clients come near the limits of the node's port or scheduler.
    pub fn watch_limits(&self, admission: Arc<Admission>, max_scheduled: usize, tasks: &TaskGroup) {
        tasks.spawn_until_stop(
            "limits health",
            capacity::watch(admission, max_scheduled, self.clone()),
        );
    }

    /// Reports `starting` from now until `started` resolves.
    pub fn report_start(
        &self,
        started: impl Future<Output = ()> + Send + 'static,
        tasks: &TaskGroup,
    ) {
        let this = self.clone();
        let set = move |is_starting| {
            this.is_starting.store(is_starting, Relaxed);
            this.publish(&lock(&this.diagnoses));
        };
        set(true);
        tasks.spawn_until_stop("start", async move {
            started.await;
            set(false);
        });
    }

    fn publish(&self, diagnoses: &BTreeMap<&'static str, Diagnosis>) {
        let starting = self.is_starting.load(Relaxed).then_some(HealthState::Starting);
        let first = kinds::ALL.iter().find(|kind| diagnoses.contains_key(kind.id));
        self.healthz.set(starting.or(first.map(|kind| kind.state)).unwrap_or_default());
    }

    fn set(&self, kind: &'static FindingKind, diagnosis: Option<Diagnosis>) {
        let mut diagnoses = lock(&self.diagnoses);
        let before = diagnoses.remove(kind.id);
        diagnoses.extend(diagnosis.clone().map(|diagnosis| (kind.id, diagnosis)));
        if before.is_some() == diagnosis.is_some() {
            return;
        }
        self.publish(&diagnoses);
        drop(diagnoses);
        // Log the kind's general remedy. The diagnosis's own may contain a shell command, which the
        // log's escaping of quotes would break.
        let FindingKind { id: finding, remedy, .. } = *kind;
        match diagnosis.map(|diagnosis| diagnosis.cause) {
            None => tracing::info!(finding, "Health finding cleared"),
            // Any client can cause this finding by misspelling a platform property, so it is no
            // warning.
            Some(cause) if *kind == kinds::REFUSED_ACTIONS => {
                tracing::info!(finding, cause, remedy, "New health finding");
            }
            Some(cause) => tracing::warn!(finding, cause, remedy, "New health finding"),
        }
    }

    /// The state, and the cause of this node's first finding.
    pub fn state_and_cause(&self) -> (HealthState, Option<String>) {
        self.healthz.record_query();
        (self.healthz.state(), kinds::ALL.iter().find_map(|kind| self.cause(kind)))
    }

    /// Waits until the findings cover the bucket, which an idle node does not check until its
    /// health is requested.
    pub async fn refresh(&self) {
        self.healthz.record_query();
        let requested_at = Instant::now();
        let Some(round_began) = self.bucket_check_began.as_ref() else { return };
        if !self.has(&kinds::BUCKET_FAILING) {
            let mut round_began = round_began.subscribe();
            let is_known = |at: &Instant| *at >= requested_at || self.has(&kinds::BUCKET_FAILING);
            let _ =
                timeout(BUCKET_CHECK_DEADLINE + 4 * UPDATE_EVERY, round_began.wait_for(is_known))
                    .await;
        }
    }

    /// The findings of all members and workers, the most important first.
    pub fn findings(&self) -> Vec<Finding> {
        // A query keeps the bucket's check running for a while.
        self.healthz.record_query();
        self.known_findings()
    }

    /// Like [`Self::findings`], but causes no request to the bucket.
    fn known_findings(&self) -> Vec<Finding> {
        let view = self.view();
        let alerts = Arc::clone(&self.alerts.borrow());
        let fleet = lock(&self.fleet);
        let own = |kind: &FindingKind| self.diagnosis(kind);
        findings::merge(&self.name, own, &alerts, view.as_deref(), |finding| fleet.add_to(finding))
    }

    /// Changes what this node tells the other members.
    fn advertise(&self, change: impl FnOnce(&mut MemberAlerts)) {
        self.alerts.send_if_modified(|alerts| {
            let before = Arc::clone(alerts);
            change(Arc::make_mut(alerts));
            *alerts != before
        });
    }

    /// How many workers have a finding, as the scheduler knows it.
    pub fn workers_with(&self, kind: &FindingKind) -> usize {
        lock(&self.fleet).workers_with(kind)
    }

    /// Whether this node itself has a finding.
    pub fn has(&self, kind: &FindingKind) -> bool {
        lock(&self.diagnoses).contains_key(kind.id)
    }

    /// This node's own findings, as the bit set that it gossips to other members.
    pub fn bits(&self) -> u64 {
        kinds::ALL.iter().filter(|kind| self.has(kind)).map(|kind| kind.bit).sum()
    }

    /// The hash of the policy file, which members gossip to detect differing policies.
    pub fn policy_fingerprint(&self) -> u64 {
        self.identities.policy_fingerprint()
    }

    /// The observed cause, if this node has a finding of `kind`.
    pub fn cause(&self, kind: &FindingKind) -> Option<String> {
        self.diagnosis(kind).map(|diagnosis| diagnosis.cause)
    }

    fn diagnosis(&self, kind: &FindingKind) -> Option<Diagnosis> {
        lock(&self.diagnoses).get(kind.id).cloned()
    }

    fn view(&self) -> Option<Arc<ClusterView>> {
        self.view.as_ref().map(|view| Arc::clone(&view.borrow()))
    }

    /// `slots` are those of this node and of external workers. `refusals` counts the actions that
    /// no worker matched.
    fn check_workers(&self, workers: &mut WorkerCheck, slots: u64, refusals: u64) {
        let mut sample = WorkerSample { slots, refusals, others_refuse: false };
        for member in self.view().iter().flat_map(|view| view.others()) {
            let properties = &member.properties;
            // Actions wait for the slots of an unfit member.
            let is_stopping = properties.is_leaving && properties.unfit.is_none();
            sample.slots += if is_stopping { 0 } else { u64::from(properties.slots) };
            sample.others_refuse |= findings::advertises(&properties.load, &kinds::REFUSED_ACTIONS);
        }
        let verdict = workers.update(Instant::now(), sample);
        // `NO_WORKER` is set first and cleared last, so that `/healthz` does not briefly show the
        // lesser state `refused actions` between the two calls.
        if verdict.no_worker.is_some() {
            self.report(&kinds::NO_WORKER, verdict.no_worker);
            self.report(&kinds::REFUSED_ACTIONS, verdict.refused_actions);
        } else {
            self.report(&kinds::REFUSED_ACTIONS, verdict.refused_actions);
            self.report(&kinds::NO_WORKER, None);
        }
    }
}
