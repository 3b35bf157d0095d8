//! An advisory lock and saved progress for long maintenance jobs (index merge, garbage collection,
//! recovery). Both are objects in the bucket, so one node at a time runs a job, and another can
//! resume it after a crash.
//!
//! Correctness depends on neither. Two nodes that run a job at once only waste requests, and any
//! saved progress is a correct place to resume. So a job continues when these writes fail, as they
//! do in a full bucket.

use std::{pin::pin, time::Duration};

use bbb_bucket_client::{retry::Failure, store::ReadRange};
use object_store::path::Path;
use prost::Message;
use tokio::time::{self, Instant};

use super::{
    context::Context,
    manifest::{encode_message, parse_message},
};

/// How often a job saves its progress and renews its lock.
pub(super) const SAVE_EVERY: Duration = Duration::from_secs(5);

/// The read limit for a lock object.
const MAX_LOCK_BYTES: u64 = 64;
/// A lock is free after this many missed renewals.
const MISSED_RENEWALS: u32 = 4;

/// A kind of job. Each has its own lock and progress object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MaintenanceJob {
    Merge,
    Sweep,
    Recovery,
}

impl MaintenanceJob {
    const fn name(self) -> &'static str {
        match self {
            Self::Merge => "merge",
            Self::Sweep => "sweep",
            Self::Recovery => "recovery",
        }
    }

    fn key(self, context: &Context, suffix: &str) -> Path {
        context.names.folder("upkeep").join(format!("{}-{suffix}", self.name()))
    }

    /// Runs `work` under the job's lock. Fails with [`Failure::Conflict`] if another node holds the
    /// lock or takes it over.
    pub(super) async fn run<T>(
        self,
        context: &Context,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let key = self.key(context, "lock");
        let own_id = format!("{:016x}\n", context.id);
        if is_locked_by_other(context, &key, &own_id).await? {
            return Err(Failure::Conflict);
        }
        let mut work = pin!(work);
        // Most jobs end before a lock would be of use.
        if let Ok(outcome) = time::timeout(SAVE_EVERY / 5, &mut work).await {
            return outcome;
        }
        let renew_lock = async {
            while !is_locked_by_other(context, &key, &own_id).await.unwrap_or(false) {
                let _unlocked = context.store.put(&key, own_id.clone().into()).await;
                time::sleep(SAVE_EVERY).await;
            }
        };
        let outcome = tokio::select! {
            biased;
            outcome = work => outcome,
            () = renew_lock => return Err(Failure::Conflict),
        };
        let _lapses = context.store.delete(&key).await;
        outcome
    }
}

async fn is_locked_by_other(context: &Context, key: &Path, own_id: &str) -> Result<bool, Failure> {
    let lock = match context.store.get(key, ReadRange::All, MAX_LOCK_BYTES, None).await {
        Err(Failure::Missing) => return Ok(false),
        lock => lock?,
    };
    let age_s = lock.meta.last_modified.timestamp().abs_diff(context.now_s().into());
    Ok(lock.bytes != own_id && age_s < (SAVE_EVERY * MISSED_RENEWALS).as_secs())
}

/// The object that holds a job's progress.
pub(super) struct SavedProgress<'a> {
    context: &'a Context,
    job: MaintenanceJob,
    key: Path,
    due: Instant,
    exists: bool,
}

impl<'a> SavedProgress<'a> {
    /// Returns the handle, and the progress of an interrupted job if there is one.
    pub(super) async fn load<M: Message + Default>(
        context: &'a Context,
        job: MaintenanceJob,
    ) -> Result<(Self, Option<M>), Failure> {
        let key = job.key(context, "progress");
        let progress =
            match context.read_index_object(&key, |it| parse_message(it, job.name())).await {
                Err(Failure::Missing) => None,
                progress => Some(progress?),
            };
        let due = Instant::now() + SAVE_EVERY;
        Ok((Self { context, job, key, due, exists: progress.is_some() }, progress))
    }

    pub(super) async fn save_if_due(&mut self, progress: &impl Message) {
        if self.is_due() {
            self.save(progress).await;
        }
    }

    pub(super) fn is_due(&self) -> bool {
        self.due <= Instant::now()
    }

    pub(super) async fn save(&mut self, progress: &impl Message) {
        let began = Instant::now();
        let object = encode_message(progress, self.job.name());
        let _repeated_later = self.context.store.put(&self.key, object.into()).await;
        // Saving takes at most a tenth of the job's time, however large the progress is.
        self.due = Instant::now() + SAVE_EVERY.max(began.elapsed() * 9);
        self.exists = true;
    }

    pub(super) async fn delete(&mut self) {
        if std::mem::take(&mut self.exists) {
            let _found_outdated_later = self.context.store.delete(&self.key).await;
        }
    }
}
