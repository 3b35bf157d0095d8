//! [`Distrust`] tells the action cache whether a stored result may be served. It combines the
//! cutoff time, the distrusted writers, the shortcut bans, the exec root and the workers' tools.
//!
//! The cutoff in force is the later of `--distrust_results_before` and the stored cutoff, which
//! `PUT /distrust` sets.
//!
//! With a bucket, cache hits and executions trigger the refreshes, so an idle node makes no
//! requests.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bbb_access::{DistrustedWriter, DistrustedWriters};
use bbb_dyn_async::dyn_async;
use bbb_grpc::execution::{CacheState, CacheStateSource};
use bbb_inventory::{Follower, Stamp, Verdict};
use bbb_lifecycle::TaskGroup;
use bbb_platform::names::IMAGE;
use bbb_store::{MadeWith, Provenance, Reused, TrustCutoff, Withdrawal};
use bbb_telemetry::Client;
use tokio::sync::{Mutex, watch};

use crate::{
    cutoff_store::CutoffStore,
    cutoff_time,
    exec_root::CacheExecRoot,
    moved_tags::MovedTags,
    refresh::RefreshTrigger,
    shortcut_bans::{Shortcut, ShortcutBans},
};

/// This node's reasons to treat stored results as cache misses. A cutoff of [`UNIX_EPOCH`] stands
/// for none.
#[derive(Debug)]
pub struct Distrust {
    flag_cutoff: SystemTime,
    /// Locked from reading to publishing, so that a slow refresh cannot undo a newer change. Cache
    /// lookups never take it.
    store: Mutex<CutoffStore>,
    cutoff_in_force: watch::Sender<SystemTime>,
    is_shared: bool,
    /// Whether results are served that were reused from an action with the same read set
    /// (`--reuse=on`).
    serves_reused: bool,
    refresh: RefreshTrigger,
    /// The persistent workers, and the commands' reuse, that are banned after a wrong result.
    pub shortcut_bans: Arc<ShortcutBans>,
    /// The identities, scopes and nodes that have a cutoff of their own.
    pub writers: DistrustedWriters,
    /// Results that were executed at another exec root are not served.
    pub exec_root: CacheExecRoot,
    /// Results are served only while a worker of their pool has their tools.
    pub inventory: Arc<Follower>,
    /// Results from an image's tag are served only while it names that image.
    pub tags: MovedTags,
}

/// What the workers run actions with. A result that was made with something else is not served.
pub struct WorkerSetup {
    /// See [`Distrust::exec_root`].
    pub exec_root: CacheExecRoot,
    /// See [`Distrust::inventory`].
    pub inventory: Arc<Follower>,
}

impl Distrust {
    /// Loads the stored cutoff and, with a bucket, follows it in a task of `tasks`.
    ///
    /// # Errors
    /// If the cutoff cannot be read. A node that started anyway would serve distrusted results.
    pub async fn start(
        flag_cutoff: Option<SystemTime>,
        serves_reused: bool,
        store: CutoffStore,
        writers: DistrustedWriters,
        shortcut_bans: Arc<ShortcutBans>,
        WorkerSetup { exec_root, inventory }: WorkerSetup,
        tasks: &TaskGroup,
    ) -> anyhow::Result<Arc<Self>> {
        let stored = store.read().await?.or(store.read_copy().await);
        let this = Arc::new(Self {
            flag_cutoff: flag_cutoff.unwrap_or(UNIX_EPOCH),
            is_shared: store.is_shared(),
            serves_reused,
            store: Mutex::new(store),
            cutoff_in_force: watch::Sender::new(UNIX_EPOCH),
            refresh: RefreshTrigger::default(),
            shortcut_bans,
            writers,
            exec_root,
            inventory,
            tags: MovedTags::default(),
        });
        this.publish(stored.unwrap_or(UNIX_EPOCH), None);
        this.refresh.mark_done();
        if this.is_shared {
            let this = Arc::clone(&this);
            tasks.spawn_until_stop("distrust cutoff", async move { this.run_refreshes().await });
        }
        Ok(this)
    }

    /// Reads the changes that other nodes have stored, if this copy is stale.
    pub async fn refresh_if_old(&self) {
        if self.is_shared {
            self.refresh.request_if_old().await;
        }
    }

    /// Reads the cutoffs and the tokens now. Returns whether that worked.
    pub async fn catch_up(&self) -> bool {
        matches!(tokio::join!(self.reload_cutoff(), self.writers.catch_up()), (Ok(()), Ok(())))
    }

    /// Stores `time`, unless the stored cutoff is later: distrusting some results must not bring
    /// others back.
    pub async fn raise_cutoff(&self, time: SystemTime, client: &Client) -> anyhow::Result<()> {
        let store = self.store.lock().await;
        let time = store.read().await?.map_or(time, |stored| stored.max(time));
        store.write(time).await?;
        self.publish(time, Some(client));
        Ok(())
    }

    /// Withdraws the stored cutoff. The flag stays in force.
    pub async fn clear_cutoff(&self, client: &Client) -> anyhow::Result<()> {
        let store = self.store.lock().await;
        store.write(UNIX_EPOCH).await?;
        self.publish(UNIX_EPOCH, Some(client));
        Ok(())
    }

    /// Stores the cutoff again if another program has deleted it, and then returns a message for
    /// the operator. Store errors are ignored: they have a health finding of their own, and the
    /// next call retries.
    pub async fn restore_if_deleted(&self) -> Option<String> {
        // Without a bucket there is no refresh task, so the exec root's setting is restored here.
        if !self.is_shared {
            let _repeated_later = self.exec_root.refresh().await;
        }
        let store = self.store.lock().await;
        let cutoff = *self.cutoff_in_force.borrow();
        // No stored cutoff is in force, so there is nothing to restore.
        if cutoff == self.flag_cutoff {
            return None;
        }
        if let Some(stored) = store.read().await.ok()? {
            self.publish(stored, None);
            return None;
        }
        store.write(cutoff).await.ok()?;
        let cutoff = cutoff_time::format(cutoff);
        Some(format!("the distrust of results before {cutoff} was deleted, and stays in force"))
    }

    /// The text of `GET /distrust`: a line for each distrusted writer, each shortcut ban and the
    /// cutoff.
    pub fn describe(&self) -> String {
        let cutoff = *self.cutoff_in_force.borrow();
        let mut lines: Vec<_> = self.writers.all().iter().map(describe_writer).collect();
        let tools =
            self.shortcut_bans.describe(Shortcut::PersistentWorker, Duration::MAX).into_iter();
        lines.extend(tools.map(|why| format!("A tool's warm results are cache misses: {why}.")));
        let commands = self.shortcut_bans.describe(Shortcut::Reuse, Duration::MAX).into_iter();
        lines.extend(
            commands.map(|why| format!("A command's reused results are cache misses: {why}.")),
        );
        if cutoff > UNIX_EPOCH {
            let source =
                if cutoff == self.flag_cutoff { " (--distrust_results_before)" } else { "" };
            lines.push(format!(
                "Results written before {} are cache misses{source}.",
                cutoff_time::format(cutoff)
            ));
        }
        if lines.is_empty() { "All results are trusted.".to_owned() } else { lines.join("\n") }
    }

    /// Whether a result is a miss whatever its age: it was executed at another exec root, came from
    /// disabled or banned reuse, marks a removal, or came from a banned persistent worker.
    async fn is_withdrawn(&self, writer: &Provenance) -> bool {
        if writer.is_executed() && writer.has_unique_exec_root != self.exec_root.is_unique() {
            return true;
        }
        if let Some(Reused { command, scope, .. }) = &writer.reused {
            return !self.serves_reused || self.shortcut_bans.bans_reuse(command, scope).await;
        }
        bbb_access::Removals::is_tombstone(writer)
            || !writer.persistent_tool.is_empty()
                && self
                    .shortcut_bans
                    .bans_persistent_worker(&writer.persistent_tool, &writer.scope)
                    .await
    }

    async fn verdict_on_tools(&self, writer: &Provenance) -> Verdict {
        let Some(MadeWith { toolset, tools, pool, tag }) = &writer.made_with else {
            if writer.is_executed() {
                return self.inventory.verdicts().of_unstamped(&writer.node);
            }
            return Verdict::Current;
        };
        if let Some(tag) = tag
            && self.tags.has_moved(tag).await
        {
            return Verdict::Changed(bbb_platform::redacted(IMAGE, &tag.reference).into());
        }
        if *toolset == 0 {
            return Verdict::Current;
        }
        let stamp = Stamp { toolset: *toolset, tools: *tools };
        self.inventory.verdicts().of_result(stamp, pool, writer.written_ms)
    }

    async fn run_refreshes(&self) {
        let mut was_failing = false;
        loop {
            self.refresh.until_requested().await;
            let (cutoff, exec_root) = tokio::join!(self.reload_cutoff(), self.exec_root.refresh());
            let read = cutoff.and(exec_root);
            if let (Err(error), false) = (&read, was_failing) {
                let error = format!("{error:#}");
                tracing::warn!(
                    id = "cutoff_unreadable",
                    error,
                    "Failed to refresh the distrust cutoff; keeping the last one, so newly distrusted results may be served. Check access to the bucket"
                );
            }
            was_failing = read.is_err();
            self.refresh.mark_done();
        }
    }

    async fn reload_cutoff(&self) -> anyhow::Result<()> {
        let store = self.store.lock().await;
        // A missing object leaves the cutoff in force, because the bucket may be a network file
        // system that is just not mounted.
        if let Some(stored) = store.read().await? {
            self.publish(stored, None);
        }
        Ok(())
    }

    /// Puts a stored cutoff in force. `client` is set if a request to this node caused the change.
    /// Such a request is logged even if it changes nothing.
    fn publish(&self, stored: SystemTime, client: Option<&Client>) {
        let cutoff = stored.max(self.flag_cutoff);
        if self.cutoff_in_force.send_replace(cutoff) == cutoff && client.is_none() {
            return;
        }
        let client = client.map(tracing::field::display);
        if cutoff == UNIX_EPOCH {
            tracing::info!(client, "Distrust cutoff withdrawn; all results are trusted");
        } else {
            let cutoff = cutoff_time::format(cutoff);
            tracing::info!(
                client,
                cutoff,
                "Distrust cutoff set; results written before it are cache misses"
            );
        }
    }
}

#[dyn_async]
impl CacheStateSource for Distrust {
    async fn cache_state(&self) -> CacheState {
        let general_cutoff = self.current().await.duration_since(UNIX_EPOCH).unwrap_or_default();
        let writer_cutoffs = self.writers.all().into_iter().map(|writer| writer.before_ns);
        CacheState {
            has_unique_exec_root: self.exec_root.is_unique(),
            // The latest of all cutoffs. When it changes, workers stop using files that they have
            // kept from earlier actions.
            trust_epoch: writer_cutoffs.fold(general_cutoff.as_nanos() as u64, u64::max),
        }
    }
}

#[dyn_async]
impl TrustCutoff for Distrust {
    async fn current(&self) -> SystemTime {
        self.refresh_if_old().await;
        *self.cutoff_in_force.borrow()
    }

    fn for_writer(&self, writer: &Provenance) -> SystemTime {
        self.writers.cutoff_for(writer)
    }

    async fn withdrawal(&self, writer: &Provenance) -> Option<Withdrawal> {
        if self.is_withdrawn(writer).await {
            return Some(Withdrawal::Other);
        }
        match self.verdict_on_tools(writer).await {
            Verdict::Current => None,
            Verdict::Changed(tool) => Some(Withdrawal::ToolChanged(tool)),
            Verdict::Unknown => Some(Withdrawal::Other),
        }
    }
}

/// One sentence for operators about a distrusted writer.
pub fn describe_writer(DistrustedWriter { kind, name, before_ns }: &DistrustedWriter) -> String {
    let before = cutoff_time::format(UNIX_EPOCH + Duration::from_nanos(*before_ns));
    format!("Results that the {kind} {name:?} wrote before {before} are cache misses.")
}
