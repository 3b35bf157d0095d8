//! The leader's part: takes the reports of all workers, and stores the inventory when it changes.

use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_sync::{lock, unix_ms, wall_clock};
use object_store::ObjectStore;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};

use crate::{
    inventory::OpenInventory,
    messages::{Answer, Leader, Report},
    stored::Saved,
    verdicts::REPORTED_WITHIN_MS,
};

/// Each node reads each stored inventory, so changes are gathered for this long.
const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// How often the leader looks for workers that have left, and retries a failed request.
const TICK: Duration = Duration::from_secs(5);

const LAST_SAVE_WITHIN: Duration = Duration::from_secs(2);

/// Keeps the inventory while this node is the leader.
#[derive(Debug)]
pub struct Keeper {
    store: Arc<dyn ObjectStore>,
    /// `None` unless this node leads and has read the inventory.
    term: Mutex<Option<Term>>,
    has_changed: Notify,
}

#[derive(Debug)]
struct Term {
    open: OpenInventory,
    clock_read_at: Instant,
    /// The revision of the stored inventory.
    revision: u64,
    /// The workers that decide in the stored inventory.
    deciding_workers: BTreeSet<(String, String)>,
    /// When the inventory is stored once more after a change. Only that save withdraws a result
    /// whose worker was lost before it had reported the result's tools.
    repeat_at: Option<Instant>,
    /// Whether a save is due, and has not succeeded yet.
    is_unsaved: bool,
}

impl Keeper {
    /// A keeper of the inventory in `store`, which answers nobody until it leads.
    pub fn new(store: Arc<dyn ObjectStore>) -> Arc<Self> {
        Arc::new(Self { store, term: Mutex::default(), has_changed: Notify::new() })
    }

    /// Reads the inventory, and keeps it until `tasks` stops.
    pub fn lead(self: &Arc<Self>, tasks: &TaskGroup) {
        let this = Arc::clone(self);
        let stop = tasks.stop();
        tasks.spawn("inventory", async move {
            stop.until_requested(this.run()).await;
            // The workers repeat their reports to the next leader.
            let _lost = timeout(LAST_SAVE_WITHIN, this.save_if_changed()).await;
            *lock(&this.term) = None;
        });
    }

    async fn run(&self) {
        while let Err(error) = self.begin_term().await {
            tracing::info!(%error, "Failed to read the inventory of the workers' tools; will retry");
            sleep(TICK).await;
        }
        let mut was_failing = false;
        loop {
            let _is_tick = timeout(TICK, self.has_changed.notified()).await;
            let saved = self.save_if_changed().await;
            if let (Err(error), false) = (&saved, was_failing) {
                tracing::info!(%error, "Failed to store the inventory of the workers' tools; will retry");
            }
            was_failing = saved.is_err();
            sleep(if was_failing { TICK } else { MIN_SAVE_INTERVAL }).await;
        }
    }

    async fn begin_term(&self) -> io::Result<()> {
        let Saved { revision, inventory, .. } = Saved::read(&*self.store).await?;
        *lock(&self.term) = Some(Term {
            deciding_workers: inventory.deciding_workers(),
            open: OpenInventory::new(inventory),
            clock_read_at: Instant::now(),
            revision,
            repeat_at: Some(repeat_time()),
            is_unsaved: false,
        });
        Ok(())
    }

    async fn save_if_changed(&self) -> io::Result<()> {
        if !lock(&self.term).as_mut().is_some_and(Term::is_save_due) {
            return Ok(());
        }
        let stored = Saved::read(&*self.store).await?;
        let Some(saved) = lock(&self.term).as_mut().map(|term| term.next_save(&stored)) else {
            return Ok(());
        };
        let revision = saved.revision;
        let deciding_workers = saved.inventory.deciding_workers();
        saved.write(&*self.store).await?;
        if let Some(term) = lock(&self.term).as_mut() {
            term.revision = revision;
            term.deciding_workers = deciding_workers;
            term.is_unsaved = false;
        }
        Ok(())
    }
}

impl Term {
    fn is_save_due(&mut self) -> bool {
        self.open.forget_absent_workers();
        let inventory = &self.open.inventory;
        if inventory.toolsets.is_empty() {
            return false;
        }
        if std::mem::take(&mut self.open.has_changed)
            || inventory.deciding_workers() != self.deciding_workers
        {
            self.repeat_at = Some(repeat_time());
            self.is_unsaved = true;
        }
        self.is_unsaved |= self.repeat_at.take_if(|at| *at <= Instant::now()).is_some();
        self.is_unsaved
    }

    fn next_save(&mut self, stored: &Saved) -> Saved {
        // Its writer is an earlier leader, or that of another cluster on the same bucket.
        if stored.revision != self.revision {
            self.open.add_toolsets_of(&stored.inventory);
        }
        let inventory = self.open.inventory.clone();
        Saved { revision: bbb_sync::random(), saved_ms: unix_ms(wall_clock()), inventory }
    }
}

fn repeat_time() -> Instant {
    Instant::now() + Duration::from_millis(REPORTED_WITHIN_MS)
}

#[dyn_async]
impl Leader for Keeper {
    async fn exchange(&self, report: Report) -> Option<Answer> {
        let mut term = lock(&self.term);
        let term = term.as_mut()?;
        let mut answer = Answer::default();
        if !report.worker.is_empty() {
            let passed_ms = term.clock_read_at.elapsed().as_millis() as u64;
            term.clock_read_at += Duration::from_millis(passed_ms);
            term.open.inventory.clock_ms += passed_ms;
            answer = term.open.receive(&report, unix_ms(wall_clock()))?;
            if term.open.has_changed {
                self.has_changed.notify_one();
            }
        }
        Some(Answer { revision: term.revision, ..answer })
    }
}
