//! Decides when a node that still answers is *unfit*, and steps aside (ADR 122).
//!
//! A node has a fault if its disk hangs, if it cannot use the bucket, or if it shares a scheduler
//! with no other node. It steps aside only while it has a *substitute*, which is a node without a
//! fault. It sends its clients away only if the substitute has had clients too, and otherwise just
//! gives up its actions and its leadership. So a fault of all nodes that clients know takes none
//! out of service.
//!
//! This module only publishes the cause. The port, the worker and the membership act on it.

mod peers;

use std::{
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bbb_dyn_async::dyn_async;
use bbb_membership::ClusterView;
use bbb_scheduler::findings::{RunningCommands, Unfitness};
use bbb_sync::Probation;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use self::peers::Takes;
use crate::{Introductions, work::ClusterDispatch};

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How long a node must have a substitute before it steps aside, or lack one before it returns.
/// Nodes notice a common fault within half of this.
const CONFIRM_FOR: Duration = Duration::from_secs(10);
/// How much longer the bucket must stay lost before running commands move to other workers.
const MOVE_COMMANDS_AFTER: Duration = Duration::from_secs(20);
/// A bucket that answers no request in this time is lost, and not merely slow.
const BUCKET_DEADLINE: Duration = Duration::from_secs(10);
/// Longer than members take to replace a leader that none of them can reach.
const MAX_SILENCE: Duration = Duration::from_secs(35);
/// A silence of several heartbeats.
const SUSPECT_SILENCE: Duration = Duration::from_secs(5);

/// What [`Fitness`] needs from the rest of its node.
#[dyn_async]
pub trait LocalNode: Send + Sync + 'static {
    /// The cause, while the disk hangs.
    fn disk_hang(&self) -> Option<String>;
    /// Whether a build tool has called this node since its start.
    fn has_had_clients(&self) -> bool;
    /// Reads the tokens and the distrusted results from the bucket. Returns whether that worked.
    async fn catch_up(&self) -> bool;
    /// Makes this node the youngest member.
    fn rejoin(&self);
}

/// The parts that [`Fitness`] watches, and where it publishes.
pub struct FitnessSources {
    /// The disk and the shared records.
    pub node: Arc<dyn LocalNode>,
    /// The bucket, and the connections to peers.
    pub introductions: Arc<Introductions>,
    /// The streams between this node and the scheduler.
    pub dispatch: Arc<ClusterDispatch>,
    /// The peers to ask.
    pub view: watch::Receiver<Arc<ClusterView>>,
    /// Gets the cause while the node has stepped aside.
    pub unfit: watch::Sender<Option<Unfitness>>,
}

/// Watches one node, and answers its peers' questions about it.
#[derive(Debug)]
pub struct Fitness {
    sources: FitnessSources,
    /// The verdict of the last check of the bucket.
    has_lost_bucket: AtomicBool,
    /// When a probe of the bucket for a peer last succeeded.
    last_good_probe: Mutex<Option<Instant>>,
}

impl Fitness {
    /// Decides nothing until [`Self::run`].
    pub fn new(sources: FitnessSources) -> Arc<Self> {
        Arc::new(Self {
            sources,
            has_lost_bucket: AtomicBool::new(false),
            last_good_probe: Mutex::default(),
        })
    }

    /// Takes the node out of service and back into it. Never returns.
    pub async fn run(self: Arc<Self>) {
        let mut probation = Probation::default();
        loop {
            let unfitness = self.until_alone_with_fault().await;
            self.until_recovered_or_needed(unfitness, probation.after_fault()).await;
            self.sources.unfit.send_replace(None);
        }
    }

    async fn until_alone_with_fault(&self) -> Unfitness {
        let has_slots = self.view().own().properties.slots > 0;
        let takes = if has_slots { Takes::Actions } else { Takes::Clients };
        let mut since = None;
        loop {
            sleep(CHECK_EVERY).await;
            match self.fault().await {
                Some(fault) if self.has_substitute(takes, /* probes */ true).await => {
                    if since.get_or_insert_with(Instant::now).elapsed() >= CONFIRM_FOR {
                        let keeps_clients = has_slots && !self.can_send_clients_away().await;
                        return Unfitness { keeps_clients, ..fault };
                    }
                }
                _ => since = None,
            }
        }
    }

    /// Publishes `unfitness` and keeps it current, until the node has had no fault for `probation`
    /// and knows what was revoked meanwhile, or until it has no substitute.
    async fn until_recovered_or_needed(&self, mut unfitness: Unfitness, probation: Duration) {
        let mut last_fault = Instant::now();
        let mut had_bucket_at = Instant::now();
        let mut alone_since = None;
        loop {
            self.sources.unfit.send_if_modified(|old| old.replace(unfitness.clone()) != *old);
            sleep(CHECK_EVERY).await;
            let takes = if unfitness.keeps_clients { Takes::Actions } else { Takes::Clients };
            // A peer whose bucket is merely slow fails the probe, and is no reason to return.
            let substitute = self.has_substitute(takes, /* probes */ false);
            let (fault, has_substitute) = tokio::join!(self.fault(), substitute);
            alone_since = (!has_substitute).then(|| alone_since.unwrap_or_else(Instant::now));
            let is_needed = alone_since.is_some_and(|at: Instant| at.elapsed() >= CONFIRM_FOR);
            if !self.has_lost_bucket.load(Relaxed) {
                had_bucket_at = Instant::now();
            }
            if unfitness.commands != RunningCommands::AreStuck {
                let lasts = had_bucket_at.elapsed() >= MOVE_COMMANDS_AFTER;
                unfitness.commands =
                    if lasts { RunningCommands::Move } else { RunningCommands::GoOn };
            }
            let Some(fault) = fault else {
                self.give_up_seniority();
                if (is_needed || self.are_others_leaving() || last_fault.elapsed() >= probation)
                    && self.sources.node.catch_up().await
                {
                    return;
                }
                continue;
            };
            last_fault = Instant::now();
            if fault.commands == RunningCommands::AreStuck {
                unfitness = Unfitness { keeps_clients: unfitness.keeps_clients, ..fault };
            } else if is_needed {
                return self.give_up_seniority();
            }
            if unfitness.keeps_clients && has_substitute {
                unfitness.keeps_clients = !self.can_send_clients_away().await;
            }
        }
    }

    async fn can_send_clients_away(&self) -> bool {
        self.has_substitute(Takes::Clients, /* probes */ true).await
    }

    /// Taking the leadership back would cost a failover, and can bring the fault back.
    fn give_up_seniority(&self) {
        let view = self.view();
        if view.me().generation <= view.leader().id.generation && !self.are_others_leaving() {
            self.sources.node.rejoin();
        }
    }

    fn are_others_leaving(&self) -> bool {
        self.view().others().all(|member| member.properties.is_leaving)
    }

    async fn fault(&self) -> Option<Unfitness> {
        let link_fault = self.link_fault();
        let bucket_fault = self.bucket_fault().await;
        self.has_lost_bucket.store(bucket_fault.is_some(), Relaxed);
        let disk_hang = self.sources.node.disk_hang();
        let commands =
            if disk_hang.is_some() { RunningCommands::AreStuck } else { RunningCommands::GoOn };
        let cause = disk_hang.or(bucket_fault).or(link_fault)?;
        Some(Unfitness { cause, commands, keeps_clients: false })
    }

    /// Sends requests only after one has failed.
    async fn bucket_fault(&self) -> Option<String> {
        let Introductions { bucket, mark, .. } = &*self.sources.introductions;
        let view = self.view();
        // Without a peer the verdict cannot take the node out of service, so save the requests.
        if view.is_alone() && view.unreachable().is_empty() && !self.has_stepped_aside() {
            return None;
        }
        let before = bucket.recent_attempts();
        let problem = if before.has_last_write_failed() {
            let problem = bucket.write_problem(*mark, BUCKET_DEADLINE).await;
            problem.filter(|_| bucket.recent_attempts().written == before.written)
        } else if before.failed > before.succeeded {
            let problem = bucket.problem(BUCKET_DEADLINE).await;
            problem.filter(|_| bucket.recent_attempts().succeeded == before.succeeded)
        } else {
            None
        };
        Some(format!("it lost the bucket while other nodes could use it: {}", problem?))
    }

    fn link_fault(&self) -> Option<String> {
        let contact = self.sources.dispatch.contact();
        let view = self.view();
        if view.is_alone() {
            contact.record();
        }
        if contact.silence() > SUSPECT_SILENCE {
            // In a large cluster the next introduction can be minutes away, and only a failed one
            // starts the time after which a member is dropped.
            self.sources.introductions.subscribers.introduce_again(&view.leader().id);
        }
        (contact.silence() > MAX_SILENCE)
            .then(|| "it has no connection to the scheduler that other nodes use".to_owned())
    }

    fn has_stepped_aside(&self) -> bool {
        self.sources.unfit.borrow().is_some()
    }

    fn view(&self) -> Arc<ClusterView> {
        Arc::clone(&self.sources.view.borrow())
    }
}

impl fmt::Debug for FitnessSources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FitnessSources")
            .field("unfit", &*self.unfit.borrow())
            .finish_non_exhaustive()
    }
}
