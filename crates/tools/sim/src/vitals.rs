//! What a simulated node gives to the real [`Fitness`], and how its port follows the verdict.
//!
//! Revocations are entries of a real synced list, which the node polls as it does for tokens.

use std::{
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_node_rpc::{Fitness, LocalNode};
use bbb_port::health::BALANCER_LAG;
use bbb_scheduler::findings::Unfitness;
use bbb_synced_list::{ListRules, SyncedList};
use object_store::{ObjectStore, prefix::PrefixStore};
use tokio::{
    sync::{Mutex, watch},
    time,
};

use crate::disk::Disk;

const POLL_EVERY: Duration = Duration::from_secs(5);

/// The condition of one running node.
#[derive(Debug)]
pub(crate) struct Vitals {
    pub(crate) unfit: watch::Sender<Option<Unfitness>>,
    /// Whether the port sends its clients away.
    pub(crate) is_refusing: watch::Sender<bool>,
    /// How often it has begun to.
    pub(crate) steps_aside: AtomicU32,
    pub(crate) has_had_clients: AtomicBool,
    /// Set once the node serves its peers. It refers back to this, so it is weak.
    pub(crate) fitness: OnceLock<Weak<Fitness>>,
    pub(crate) knows_revocation: AtomicBool,
    revocations: Mutex<SyncedList<Revocations>>,
    disk_hangs: AtomicBool,
    wants_rejoin: AtomicBool,
}

struct Revocations;

impl ListRules for Revocations {
    type Entry = ();

    fn parse(_: &str, _: &[u8]) -> Option<()> {
        Some(())
    }
}

impl Vitals {
    pub(crate) fn start(
        disk: Arc<Disk>,
        bucket: Arc<dyn ObjectStore>,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        let folder = Arc::new(PrefixStore::new(bucket, "revocations"));
        let vitals = Arc::new(Self {
            unfit: watch::Sender::default(),
            is_refusing: watch::Sender::default(),
            steps_aside: AtomicU32::new(0),
            has_had_clients: AtomicBool::new(false),
            fitness: OnceLock::new(),
            knows_revocation: AtomicBool::new(false),
            revocations: SyncedList::new(Revocations, folder, None).into(),
            disk_hangs: AtomicBool::new(false),
            wants_rejoin: AtomicBool::new(false),
        });
        let this = Arc::clone(&vitals);
        tasks.spawn("vitals", async move {
            let report = |hangs| this.disk_hangs.store(hangs, Relaxed);
            let probing = bbb_sync::watch_for_hangs(|| disk.access(), report);
            tokio::join!(probing, this.poll_revocations(), this.refuse_while_unfit());
        });
        vitals
    }

    pub(crate) fn is_unfit(&self) -> bool {
        self.unfit.borrow().is_some()
    }

    pub(crate) fn take_rejoin(&self) -> bool {
        self.wants_rejoin.swap(false, Relaxed)
    }

    /// Stores a revocation, and returns the names of the nodes that have confirmed it.
    pub(crate) async fn revoke(&self) -> Option<Vec<Arc<str>>> {
        self.revocations.lock().await.put("token".to_owned(), ()).await.ok()?;
        self.knows_revocation.store(true, Relaxed);
        let answers = self.fitness.get()?.upgrade()?.have_peers_catch_up().await;
        Some(
            answers
                .into_iter()
                .filter_map(|(name, has_confirmed)| has_confirmed.then_some(name))
                .collect(),
        )
    }

    async fn read_revocations(&self) -> bool {
        let mut list = self.revocations.lock().await;
        let has_read = list.pull().await.is_ok();
        self.knows_revocation.store(!list.entries().is_empty(), Relaxed);
        has_read
    }

    async fn poll_revocations(&self) {
        loop {
            time::sleep(POLL_EVERY).await;
            self.read_revocations().await;
        }
    }

    async fn refuse_while_unfit(&self) {
        let mut unfit = self.unfit.subscribe();
        let sends_away = |it: &Option<_>| it.as_ref().is_some_and(Unfitness::sends_clients_away);
        while unfit.wait_for(sends_away).await.is_ok() {
            self.steps_aside.fetch_add(1, Relaxed);
            time::sleep(BALANCER_LAG).await;
            self.is_refusing.send_replace(true);
            let _never_closed = unfit.wait_for(|it| !sends_away(it)).await.is_ok();
            self.is_refusing.send_replace(false);
        }
    }
}

#[dyn_async]
impl LocalNode for Vitals {
    fn disk_hang(&self) -> Option<String> {
        self.disk_hangs.load(Relaxed).then(|| "the disk hangs".to_owned())
    }

    fn has_had_clients(&self) -> bool {
        self.has_had_clients.load(Relaxed)
    }

    async fn catch_up(&self) -> bool {
        self.read_revocations().await
    }

    fn rejoin(&self) {
        self.wants_rejoin.store(true, Relaxed);
    }
}
