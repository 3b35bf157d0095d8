//! The distrust cutoff in force on this node: action results written before that time are cache misses.
//!
//! With a bucket, cache hits and executions trigger the refreshes, so an idle node makes no requests.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::Context as _;
use bbb_access::DistrustedWriters;
use bbb_grpc::execution::{CacheState, CacheStateSource};
use bbb_lifecycle::TaskGroup;
use bbb_store::{Provenance, Reused, TrustCutoff};
use bbb_telemetry::Client;
use tokio::sync::{Mutex, watch};

use super::{ColdTools, Listed, refresh::Refresh, store::CutoffStore};
use crate::{cutoff_time, exec_root::CacheExecRoot};

/// Combines the flag with the stored cutoff. [`UNIX_EPOCH`] stands for "no cutoff".
#[derive(Debug)]
pub(crate) struct Cutoff {
    flag: SystemTime,
    /// Locked from reading to publishing, so that a slow refresh cannot undo a newer change. Cache lookups never take it.
    store: Mutex<CutoffStore>,
    in_force: watch::Sender<SystemTime>,
    is_shared: bool,
    /// Whether results that other nodes, or this one earlier, have reused are served.
    serves_reused: bool,
    refresh: Refresh,
    pub(crate) cold_tools: Arc<ColdTools>,
    pub(crate) writers: DistrustedWriters,
    /// Results that were made at another one are not served.
    pub(crate) exec_root: CacheExecRoot,
}

impl Cutoff {
    /// Loads the stored cutoff and, with a bucket, follows it in a task of `tasks`.
    ///
    /// # Errors
    /// If it cannot be read. A node that started anyway would serve distrusted results.
    pub(crate) async fn start(
        flag: Option<SystemTime>,
        serves_reused: bool,
        store: CutoffStore,
        writers: DistrustedWriters,
        cold_tools: Arc<ColdTools>,
        exec_root: CacheExecRoot,
        tasks: &TaskGroup,
    ) -> anyhow::Result<Arc<Self>> {
        let stored = store.read().await?.or(store.read_copy().await);
        let cutoff = Arc::new(Self {
            flag: flag.unwrap_or(UNIX_EPOCH),
            is_shared: store.is_shared(),
            serves_reused,
            store: Mutex::new(store),
            in_force: watch::Sender::new(UNIX_EPOCH),
            refresh: Refresh::default(),
            cold_tools,
            writers,
            exec_root,
        });
        cutoff.publish(stored.unwrap_or(UNIX_EPOCH), None);
        cutoff.refresh.mark_done();
        if cutoff.is_shared {
            let cutoff = Arc::clone(&cutoff);
            tasks.spawn_until_stop("distrust cutoff", async move { cutoff.run_refreshes().await });
        }
        Ok(cutoff)
    }

    /// Catches up with the other nodes.
    pub(super) async fn refresh_if_old(&self) {
        if self.is_shared {
            self.refresh.request_if_old().await;
        }
    }

    /// Whether other nodes read the stored cutoff.
    pub(super) const fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// Stores `time`, unless the stored cutoff is later: distrusting some results must not bring others back.
    pub(super) async fn raise(&self, time: SystemTime, client: &Client) -> anyhow::Result<()> {
        let store = self.store.lock().await;
        let time = store.read().await?.map_or(time, |stored| stored.max(time));
        store.write(time).await?;
        self.publish(time, Some(client));
        Ok(())
    }

    /// Withdraws the stored cutoff. The flag stays in force.
    pub(super) async fn clear(&self, client: &Client) -> anyhow::Result<()> {
        let store = self.store.lock().await;
        store.write(UNIX_EPOCH).await?;
        self.publish(UNIX_EPOCH, Some(client));
        Ok(())
    }

    /// Stores the cutoff again if another program has deleted it, so that it outlasts a restart. Then it returns words
    /// for the operator. A store that fails has a finding of its own, and the next call tries again.
    pub(crate) async fn restore_if_deleted(&self) -> Option<String> {
        if !self.is_shared {
            let _repeated_later = self.exec_root.refresh().await;
        }
        let store = self.store.lock().await;
        let cutoff = *self.in_force.borrow();
        if cutoff == self.flag {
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

    /// A line for the operator, and one for each distrusted writer and cold tool.
    pub(super) fn describe(&self) -> String {
        let cutoff = *self.in_force.borrow();
        let mut lines: Vec<_> = self.writers.all().iter().map(super::writer::describe).collect();
        let tools = self.cold_tools.describe(Listed::Tools, Duration::MAX).into_iter();
        lines.extend(tools.map(|why| format!("A tool's warm results are cache misses: {why}.")));
        let commands = self.cold_tools.describe(Listed::Commands, Duration::MAX).into_iter();
        lines.extend(
            commands.map(|why| format!("A command's reused results are cache misses: {why}.")),
        );
        if cutoff > UNIX_EPOCH {
            let source = if cutoff == self.flag { " (--distrust_results_before)" } else { "" };
            lines.push(format!(
                "Results written before {} are cache misses{source}.",
                cutoff_time::format(cutoff)
            ));
        }
        if lines.is_empty() { "All results are trusted.".to_owned() } else { lines.join("\n") }
    }

    async fn run_refreshes(&self) {
        let mut was_failing = false;
        loop {
            self.refresh.until_requested().await;
            let (cutoff, writers, exec_root) =
                tokio::join!(self.read_again(), self.writers.refresh(), self.exec_root.refresh());
            let read =
                cutoff.and(exec_root).and(writers.context("cannot read the distrusted writers"));
            if let (Err(error), false) = (&read, was_failing) {
                let error = format!("{error:#}");
                tracing::warn!(
                    error,
                    "Failed to refresh the distrust cutoff; keeping the last one"
                );
            }
            was_failing = read.is_err();
            self.refresh.mark_done();
        }
    }

    async fn read_again(&self) -> anyhow::Result<()> {
        let store = self.store.lock().await;
        // A missing object withdraws nothing: an unmounted share looks the same.
        if let Some(stored) = store.read().await? {
            self.publish(stored, None);
        }
        Ok(())
    }

    /// `client` is set if a request to this node caused the change. Such a request is logged even if it changes nothing.
    fn publish(&self, stored: SystemTime, client: Option<&Client>) {
        let cutoff = stored.max(self.flag);
        if self.in_force.send_replace(cutoff) == cutoff && client.is_none() {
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

#[tonic::async_trait]
impl CacheStateSource for Cutoff {
    async fn cache_state(&self) -> CacheState {
        let general = self.current().await.duration_since(UNIX_EPOCH).unwrap_or_default();
        let of_writers = self.writers.all().into_iter().map(|writer| writer.before_ns);
        CacheState {
            has_unique_exec_root: self.exec_root.is_unique(),
            trust_epoch: of_writers.fold(general.as_nanos() as u64, u64::max),
        }
    }
}

#[tonic::async_trait]
impl TrustCutoff for Cutoff {
    async fn current(&self) -> SystemTime {
        self.refresh_if_old().await;
        *self.in_force.borrow()
    }

    fn for_writer(&self, writer: &Provenance) -> SystemTime {
        self.writers.cutoff_for(writer)
    }

    async fn is_withdrawn(&self, writer: &Provenance) -> bool {
        if writer.is_executed() && writer.has_unique_exec_root != self.exec_root.is_unique() {
            return true;
        }
        if let Some(Reused { command, scope, .. }) = &writer.reused {
            return !self.serves_reused || self.cold_tools.contains(command, scope).await;
        }
        bbb_access::Removals::is_tombstone(writer)
            || !writer.warm_tool.is_empty()
                && self.cold_tools.contains(&writer.warm_tool, &writer.scope).await
    }
}
