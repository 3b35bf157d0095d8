//! Makes a save at the end of a call. The call waits for a copy of the caches on this disk. The
//! upload from that copy goes on after the call, and a worker that stops waits for it.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bbb_platform::decimal::format_bytes;
use bbb_sync::lock;
use tokio::{sync::oneshot, time};

use super::{
    caches::kept_paths,
    call::Call,
    origin::Lineage,
    ready::SaveFolder,
    runner::Runner,
    saves::{Description, now_ms},
};
use crate::{
    error::{Error, blocking, blocking_io, within},
    run::{SANDBOX_GRACE, persistent::root::saved::has_path},
};

/// A call waits this long for its upload, so that it can report a small save or an early error.
const UPLOAD_WAIT: Duration = Duration::from_secs(1);

/// How long it waits for the answer whether it may save. Without one, it tries.
const PERMISSION_WAIT: Duration = Duration::from_secs(2);

/// Each has a copy on the disk.
const MAX_UPLOADS: usize = 8;

const WHAT: &str = "save a runner";

const WITHDRAWN: &str =
    "the runner descends from a save that was removed or renewed; --fresh gives a new one";

impl Call {
    /// Saves the runner if it may. Returns the line for the caller.
    pub(super) async fn save(
        &self,
        runner: &mut Runner,
        has_passed: bool,
        has_had_secret: bool,
    ) -> String {
        let refusal = if !has_passed {
            Some("the call has failed".into())
        } else if has_had_secret {
            Some("the runner has had a secret, which its caches may hold".into())
        } else if runner.lineage.has_failed_call_of_other_job {
            Some(
                "a call of an earlier job has failed in this runner; the next job gets a new one"
                    .into(),
            )
        } else if self.runners.unfinished_saves() >= MAX_UPLOADS {
            Some(format!("the worker is still storing {MAX_UPLOADS} other saves"))
        } else {
            time::timeout(PERMISSION_WAIT, self.save_store().refusal()).await.unwrap_or_default()
        };
        let saved = match refusal {
            Some(why) => Err(why),
            None => self.copy_and_upload(runner).await.map_err(|it| it.cause()),
        };
        saved.unwrap_or_else(|why| format!("nothing was saved: {why}"))
    }

    async fn copy_and_upload(&self, runner: &mut Runner) -> Result<String, Error> {
        let unfinished = Arc::clone(&self.runners.uploads);
        let copy = self.copy_caches(runner).await?;
        let (key, folder, lineage) = (self.own_key(), copy.shared().path(), &runner.lineage);
        let (kept_paths, absent): (Vec<_>, Vec<_>) =
            lineage.kept_paths.iter().cloned().partition(|path| has_path(&folder, path));
        let description = Description {
            saved_ms: now_ms(),
            begun_ms: lineage.begun_ms,
            identity: self.prepared.task().submission.description.identity.clone(),
            action: self.action_mark(),
            kept_paths,
        };
        let description =
            serde_json::to_string(&description).map_err(|it| Error::fault(WHAT, it))?;
        let size = format_bytes(copy.disk_bytes());
        let mut line = format!("storing the save {key} of {size} in the background");
        let uploading = self.upload(copy, description, lineage);
        let (sender, outcome) = oneshot::channel();
        self.runners.tasks.spawn_until_stop("save", async move {
            if let Err(Err(error)) = sender.send(uploading.await) {
                let error = error.cause();
                tracing::warn!(
                    key,
                    error,
                    "Failed to store a save of run; new runners start without it"
                );
            }
            drop(unfinished);
        });
        if let Ok(Ok(stored)) = time::timeout(UPLOAD_WAIT, outcome).await {
            line = stored?;
        }
        line.extend(
            absent.first().map(|path| format!(" (--keep names {path}, where nothing was made)")),
        );
        Ok(line)
    }

    /// Stores `copy` after the earlier saves of its key, and keeps it for new runners. Returns the
    /// line for the caller.
    fn upload(
        &self,
        copy: SaveFolder,
        description: String,
        lineage: &Lineage,
    ) -> impl Future<Output = Result<String, Error>> + use<> {
        let (key, store, runners) = (self.own_key(), self.save_store(), Arc::clone(&self.runners));
        let (is_withdrawn, is_stored) =
            (self.is_withdrawn(lineage), Arc::clone(&lineage.is_stored));
        let name = self.copy_name(&key);
        async move {
            let _turn = runners.ready.upload_turn(&name).await;
            if is_withdrawn.await {
                return Err(Error::fault(WHAT, WITHDRAWN));
            }
            let (folder, to) = (copy.shared(), key.clone());
            let uploading = move || {
                store.upload(to, &folder.path(), description).map_err(|it| Error::fault(WHAT, it))
            };
            let (stored, sent_bytes) = blocking(WHAT, uploading).await?;
            is_stored.store(true, Ordering::Relaxed);
            let [all, sent] = [copy.disk_bytes(), sent_bytes].map(format_bytes);
            runners.ready.offer(&name, copy, stored);
            Ok(format!("stored the save {key} of {all}, and uploaded {sent} for that"))
        }
    }

    async fn copy_caches(&self, runner: &mut Runner) -> Result<SaveFolder, Error> {
        let suspending = async {
            let suspended = runner.sandbox.session.control().suspend().await;
            suspended.map_err(|error| Error::fault(WHAT, error))
        };
        within("suspending a runner", SANDBOX_GRACE, suspending).await?;
        let mut copy = SaveFolder::new(self).await?;
        let kept = kept_paths(self.prepared.environment(), &runner.lineage.kept_paths, &[]);
        let (files, limits) = (Arc::clone(&runner.files), self.runners.save_limits());
        let folder = copy.shared();
        blocking_io(WHAT, move || lock(&files).save(&kept, &folder.path(), limits)).await?;
        copy.account().await.map(|()| copy)
    }
}
