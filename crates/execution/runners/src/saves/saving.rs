//! Makes a save at the end of a call. The call waits for a snapshot on this disk. Storing that goes
//! on after the call, and a worker that stops waits for it.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bbb_digest::{Digest, Function};
use bbb_inventory::ToolList;
use bbb_platform::decimal::format_bytes;
use bbb_sync::{lock, unix_ms, wall_clock};
use bbb_worker::{
    CallRunner as _, Error,
    parts::{SANDBOX_GRACE, blocking_io, within},
};
use bytes::Bytes;
use prost::Message as _;
use tokio::{sync::oneshot, time};

use super::{Description, SaveReport, StoredSave, snapshot::Snapshot};
use crate::{call::Call, kept::normalized, lineage::Lineage, pool::BusyEntry, runner::Runner};

/// A call waits this long for its upload, so that it can report a small save or an early error.
const UPLOAD_WAIT: Duration = Duration::from_secs(1);

/// Each has a snapshot on the disk.
const MAX_UPLOADS: usize = 8;

const WHAT: &str = "save a runner";

const OUTDATED: &str = "the image or the worker's tools have changed during the job";

const WITHDRAWN: &str =
    "the runner descends from a save that was removed or renewed; --fresh gives a new one";

impl Call {
    /// Saves the runner if it may. Returns the line for the caller.
    pub(crate) async fn save(
        &self,
        entry: &BusyEntry<Runner>,
        runner: &mut Runner,
        has_passed: bool,
    ) -> String {
        let refusal = if !has_passed {
            Some("the call has failed".into())
        } else if !entry.secret_values.is_empty() {
            Some("the runner has had a secret, which its files may hold".into())
        } else if entry.is_outdated {
            Some(OUTDATED.into())
        } else if runner.lineage.has_failed_call_of_other_job {
            let why = "a call of an earlier job has failed in this runner";
            Some(format!("{why}; the next job gets a new one"))
        } else if self.runners.unfinished_saves() >= MAX_UPLOADS {
            Some(format!("the worker is still storing {MAX_UPLOADS} other saves"))
        } else {
            self.save_refusal().await
        };
        let saved = match refusal {
            Some(why) => Err(why),
            None => self.copy_and_store(runner).await.map_err(|error| error.cause()),
        };
        saved.unwrap_or_else(|why| format!("nothing was saved: {why}"))
    }

    async fn copy_and_store(&self, runner: &mut Runner) -> Result<String, Error> {
        let unfinished = Arc::clone(&self.runners.uploads);
        let snapshot = self.snapshot(runner).await?;
        let tools = match self.prepared.host_tools() {
            Some(tool_use) => {
                let tools = tool_use.finish_with_tools().await;
                let tools = tools.ok_or_else(|| Error::fault(WHAT, OUTDATED))?;
                Some(Bytes::from(ToolList { tools }.encode_to_vec()))
            }
            None => None,
        };
        let key = self.own_key();
        let size = format_bytes(snapshot.size.disk_bytes);
        let mut line = format!("storing the save {key} of {size} in the background");
        let absent = snapshot.absent.first().cloned();
        let storing = self.store(snapshot, tools, &runner.lineage);
        let storing =
            within("storing a save", self.runners.worker.settings.upload_deadline, storing);
        let (sender, outcome) = oneshot::channel();
        self.runners.tasks.spawn_until_stop("save", async move {
            if let Err(Err(error)) = sender.send(storing.await) {
                let error = error.cause();
                tracing::warn!(
                    id = "save_failed",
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
        if let Some(path) = absent {
            line += &format!(" (--keep names {}, where nothing was made)", path.display());
        }
        Ok(line)
    }

    async fn snapshot(&self, runner: &mut Runner) -> Result<Snapshot, Error> {
        let suspending = async {
            let suspended = runner.sandbox.session.control().suspend().await;
            suspended.map_err(|error| Error::fault(WHAT, error))
        };
        within("suspending a runner", SANDBOX_GRACE, suspending).await?;
        let folder = self.runners.worker.cleaner.lasting_folder(/* has_image */ false).await?;
        let named = &runner.lineage.kept_paths;
        let absent = named.iter().map(|path| normalized(path.as_ref())).collect();
        let empty = Snapshot::new(folder, self.runners.empty_save(), absent);
        let files = Arc::clone(&runner.files);
        let kept = self.inherited_with(named);
        let snapshot = blocking_io(WHAT, move || empty.take(&lock(&files), &kept)).await?;
        let claim = snapshot.folder.space_claim();
        let reserved = claim.reserve(snapshot.size.disk_bytes, &self.runners.store).await;
        reserved.map_err(|error| Error::fault(WHAT, error))?;
        Ok(snapshot)
    }

    /// Stores the blobs that the cluster lacks, and then reports the save. Returns the line for the
    /// caller.
    fn store(
        &self,
        snapshot: Snapshot,
        tools: Option<Bytes>,
        lineage: &Lineage,
    ) -> impl Future<Output = Result<String, Error>> + use<> {
        let is_made = |path: &&String| !snapshot.absent.contains(&normalized(path.as_ref()));
        let tools = tools.map(|list| (Digest::of(Function::Sha256, &list), list));
        let description = Description {
            tools: tools
                .as_ref()
                .map(|(digest, _)| format!("{}/{}", digest.hex().as_str(), digest.size_bytes())),
            saved_ms: unix_ms(wall_clock()),
            begun_ms: lineage.begun_ms,
            action: self.action_mark(),
            kept_paths: lineage.kept_paths.iter().filter(is_made).cloned().collect(),
        };
        let key = self.own_key();
        let entries = self.entries();
        let runners = Arc::clone(&self.runners);
        let action = self.prepared.action_digest();
        let series = self.series();
        let stores = runners.worker.coordinator.stores_of_caller(self.prepared.task());
        let readable = self.readable_saves();
        let is_stored = Arc::clone(&lineage.is_stored);
        let damage_check = self.prepared.damage_check.clone();
        async move {
            let folder = Arc::clone(&snapshot.folder);
            let size = snapshot.size;
            let (digests, mut blobs) = blocking_io(WHAT, move || snapshot.hash()).await?;
            if let Some((digest, list)) = tools {
                blobs.add(digest, list);
            }
            damage_check.check()?;
            let upload = blobs.missing(&stores, &runners.worker.settings).await?;
            let [all, sent] = [size.disk_bytes, upload.size_bytes()].map(format_bytes);
            upload.store(&stores, Some(folder.space_claim())).await?;
            if let Ok(saves) = readable.await {
                let mut known = saves.iter().map(|save| &save.description);
                let later = description.saved_ms + 1..=unix_ms(wall_clock());
                if known.clone().any(|known| later.contains(&known.saved_ms)) {
                    return Ok(format!("a later save has already replaced the save {key}"));
                }
                if is_stored.load(Ordering::Relaxed)
                    && known.all(|known| known.begun_ms != description.begun_ms)
                {
                    return Err(Error::fault(WHAT, WITHDRAWN));
                }
            }
            let description = serde_json::to_string(&description);
            let description = description.map_err(|error| Error::fault(WHAT, error))?;
            let save = StoredSave { digests, content_bytes: size.content_bytes, description };
            let report = SaveReport { key: key.clone(), save, action, series };
            entries.report(report).await.map_err(|why| Error::fault(WHAT, why))?;
            is_stored.store(true, Ordering::Relaxed);
            Ok(format!("stored the save {key} of {all}, and uploaded {sent} for that"))
        }
    }
}
