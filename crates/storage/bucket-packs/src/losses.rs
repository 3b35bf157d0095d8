//! Records that packs or index objects have vanished from the bucket, for example through a
//! lifecycle rule. It logs the loss, requests a recovery (`recovery.rs`), and makes lookups wait
//! briefly for that recovery.

use std::{sync::Arc, time::Duration};

use bbb_bucket_client::stats::add;
use tokio::time::{self, Instant};

use super::{index::Index, pack_set::PackSet, retired::RetirementNotice, times::SYNC_TTL_S};

/// How long lookups wait for a recovery. After that they use the incomplete index.
const RECOVERY_WAIT: Duration = Duration::from_secs(5);

impl Index {
    /// All packs that this node knows to be lost, deleted or about to be deleted.
    pub(super) fn retired(&self) -> Arc<RetirementNotice> {
        Arc::clone(&self.local().retired.all)
    }

    /// The description of the loss that was logged last.
    pub(super) fn last_loss(&self) -> Option<String> {
        self.local().losses.last.clone().map(|(_, description)| description)
    }

    /// The ID of the last sorted run that was built from the packs' tables; 0 if there was none.
    pub(super) fn last_rebuilt_run_id(&self) -> u64 {
        self.local().manifest.rebuilt_run_id
    }

    /// Wakes the recovery task, without logging a loss.
    pub(super) fn request_recovery(&self) {
        let now = self.context.now_s();
        {
            let losses = &mut self.local().losses;
            losses.requested += 1;
            losses.requested_at = now;
        }
        self.changed.notify_waiters();
    }

    /// Requests a recovery, because whatever has deleted one object has probably deleted more.
    /// Until that ends, only the first loss is logged.
    pub(super) fn on_loss(&self, what: String) {
        let now = Instant::now();
        self.request_recovery();
        let is_first = {
            let until = &mut self.local().losses.lookups_wait_until;
            until.replace(until.unwrap_or(now + RECOVERY_WAIT)).is_none()
        };
        if is_first {
            self.log_loss(what);
        }
    }

    pub(super) fn log_loss(&self, what: String) {
        add(&self.context.store.counters.damaged, 1);
        tracing::warn!(
            id = "objects_lost",
            what,
            "The bucket has lost objects; what they held counts as missing. Unless that was intended, look for a lifecycle rule or a clean-up job"
        );
        self.local().losses.last = Some((Instant::now(), what));
    }

    /// Makes the entries in `packs` count as deleted: on this node at once, and on the others after
    /// the recovery.
    pub(super) fn on_lost_packs(&self, packs: PackSet, what: String) {
        let notice = self.notice_of_lost(packs);
        self.on_loss(what);
        self.local().retired.add_unpublished(&notice);
    }

    /// The retirement notice for lost packs that were in use. It makes nodes verify the chunks of
    /// every large blob again.
    pub(super) fn notice_of_lost(&self, packs: PackSet) -> RetirementNotice {
        RetirementNotice {
            packs,
            verify_chunks_before: self.context.now_s() + SYNC_TTL_S,
            ..RetirementNotice::default()
        }
    }

    /// Requests an index rebuild. Returns `false` if the manifest no longer has the run.
    pub(super) fn on_damaged_run(&self, run: u64, what: impl FnOnce() -> String) -> bool {
        let mut local = self.local();
        let is_named = local.manifest.runs.iter().any(|it| it.id == run);
        let is_new = is_named && local.losses.damaged_runs.insert(run);
        drop(local);
        if is_new {
            self.on_loss(what());
        }
        is_named
    }

    /// Waits for the recovery from a loss that was just found.
    pub(super) async fn wait_for_recovery(&self) {
        loop {
            let changed = self.changed.notified();
            let Some(until) = self.local().losses.lookups_wait_until else { return };
            if until <= Instant::now() || time::timeout_at(until, changed).await.is_err() {
                return;
            }
        }
    }
}
