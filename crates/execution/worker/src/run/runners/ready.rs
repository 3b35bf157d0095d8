//! The worker's copies of the latest saves, from which new runners are copied. They count against
//! the store, which evicts them like blobs.

use std::{
    collections::VecDeque,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_disk::{ExternalEntry, ExternalPin};
use bbb_sandbox_api::remove_tree;
use bbb_sync::lock;
use tokio::sync::{OwnedMutexGuard, OwnedRwLockReadGuard, RwLock, oneshot};

use super::{
    Runners,
    call::Call,
    saves::{Save, SaveStore, StoredSave},
};
use crate::{
    error::{Error, blocking, blocking_io, within},
    folder::{cleanup::SharedFolder, parts::FolderPart, scratch::measure},
    run::persistent::{
        make_folder,
        root::{checkout::RunnerFiles, leftovers::KeptPaths, saved::SaveLimits},
    },
    stage::damage_check::DiskDamageCheck,
};

const MAX_COPIES: usize = 32;

/// After this, a job starts without the save. The download goes on for later jobs.
const DOWNLOAD_WAIT: Duration = Duration::from_secs(120);

const WHAT: &str = "copy a save";

/// By their names, the one that was used last first.
#[derive(Default)]
pub(crate) struct ReadyCopies(Mutex<VecDeque<(String, Arc<Slot>)>>);

/// What a worker has of the saves under one key.
#[derive(Default)]
struct Slot {
    copy: Arc<RwLock<Option<ReadyCopy>>>,
    /// Keeps an earlier save from replacing a later one.
    upload_turn: Arc<tokio::sync::Mutex<()>>,
    /// The save whose warm command has failed, and why.
    warm_failure: Mutex<Option<(Save, String)>>,
}

struct ReadyCopy {
    folder: SaveFolder,
    of: StoredSave,
}

/// A folder for a save, and its entry in the store.
pub(super) struct SaveFolder {
    folder: SharedFolder,
    entry: ExternalEntry,
    /// Set while the folder is being written or uploaded.
    pin: Option<ExternalPin>,
    disk_bytes: u64,
    damage_check: DiskDamageCheck,
}

/// Keeps a [`SaveFolder`] on the disk for blocking work, which outlives a dropped future.
pub(super) struct FolderInUse(
    SharedFolder,
    #[expect(dead_code, reason = "a guard")] Option<ExternalPin>,
);

/// A copy that does not change while this exists.
pub(super) struct ReadySave {
    pub(super) save: Save,
    copy: OwnedRwLockReadGuard<Option<ReadyCopy>, ReadyCopy>,
    folder: FolderInUse,
    limits: SaveLimits,
}

impl ReadyCopies {
    fn slot(&self, name: &str) -> Arc<Slot> {
        let mut slots = lock(&self.0);
        let known = slots.iter().position(|(it, _)| it == name).and_then(|at| slots.remove(at));
        let slot = known.map(|(_, slot)| slot).unwrap_or_default();
        slots.push_front((name.to_owned(), Arc::clone(&slot)));
        slots.truncate(MAX_COPIES);
        slot
    }

    /// Makes the next runner download a copy that may be damaged.
    pub(super) fn discard(&self, name: &str) {
        lock(&self.0).retain(|(it, _)| it != name);
    }

    pub(super) async fn upload_turn(&self, name: &str) -> OwnedMutexGuard<()> {
        Arc::clone(&self.slot(name).upload_turn).lock_owned().await
    }

    /// Keeps the folder from which a save was uploaded, unless the earlier copy is in use.
    pub(super) fn offer(&self, name: &str, mut folder: SaveFolder, of: StoredSave) {
        if let Ok(mut copy) = self.slot(name).copy.try_write() {
            folder.pin = None;
            *copy = Some(ReadyCopy { folder, of });
        }
    }

    /// Only shared saves have spares, so `save.key` names the slot.
    pub(super) fn note_warm_failure(&self, save: &Save, why: String) {
        *lock(&self.slot(&save.key).warm_failure) = Some((save.clone(), why));
    }

    pub(super) fn warm_failure(&self, save: &Save) -> Option<String> {
        let slots = lock(&self.0);
        let (_, slot) = slots.iter().find(|(name, _)| *name == save.key)?;
        let failure = lock(&slot.warm_failure).clone();
        failure.filter(|(failed, _)| failed.is_same_as(save)).map(|(_, why)| why)
    }
}

impl Call {
    /// The worker's copy of `save`, after a download of what that copy lacks.
    pub(super) async fn ready_copy(&self, save: &Save) -> Result<ReadySave, Error> {
        let limits = self.runners.save_limits();
        if save.stored.content_bytes > limits.bytes {
            return Err(Error::fault(WHAT, limits.too_large()));
        }
        let slot = Arc::clone(&self.runners.ready.slot(&self.copy_name(&save.key)).copy);
        let (runners, store) = (Arc::clone(&self.runners), self.save_store());
        let (save, damage_check) = (save.clone(), self.prepared.damage_check.clone());
        let getting = async move {
            if let Some(ready) = ReadySave::of(Arc::clone(&slot).read_owned().await, &save, limits)
            {
                return Ok(ready);
            }
            let mut copy = slot.write_owned().await;
            let earlier = copy.take().and_then(ReadyCopy::pinned);
            let updated = match earlier {
                Some(earlier) if earlier.of.digests == save.stored.digests => earlier.folder,
                Some(earlier) => earlier.folder.download(store, &save.stored, limits).await?,
                None => {
                    let empty = SaveFolder::empty(&runners, damage_check).await?;
                    empty.download(store, &save.stored, limits).await?
                }
            };
            let ReadyCopy { folder, .. } =
                copy.insert(ReadyCopy { folder: updated, of: save.stored.clone() });
            let _until_it_is_in_use = folder.pin.take();
            let ready = ReadySave::of(copy.downgrade(), &save, limits);
            ready.ok_or_else(|| Error::fault(WHAT, "the worker's disk has lost files"))
        };
        let (sender, ready) = oneshot::channel();
        self.runners
            .tasks
            .spawn_until_stop("save's copy", async { sender.send(getting.await).is_ok() });
        let waiting =
            async { ready.await.map_err(|_| Error::fault(WHAT, "the worker is stopping"))? };
        within("its download", DOWNLOAD_WAIT, waiting).await
    }
}

impl ReadyCopy {
    /// `None` if it was evicted, or may have lost files.
    fn pinned(mut self) -> Option<Self> {
        self.folder.pin = Some(self.folder.pin_if_intact()?);
        Some(self)
    }
}

impl SaveFolder {
    pub(super) async fn new(call: &Call) -> Result<Self, Error> {
        Self::empty(&call.runners, call.prepared.damage_check.clone()).await
    }

    async fn empty(runners: &Runners, damage_check: DiskDamageCheck) -> Result<Self, Error> {
        let folder = make_folder(&runners.cleaner, /* has_image */ false).await?;
        let path = folder.part(FolderPart::Root);
        // The cleaner tries again when it gets the folder, and reports a failure.
        let on_evict = Box::new(move || drop(remove_tree(&path)));
        let entry = runners.store.add(0, on_evict).await.map_err(|it| Error::fault(WHAT, it))?;
        let pin = entry.pin().ok_or_else(|| Error::fault(WHAT, "the store is full"))?;
        Ok(Self { folder, entry, pin: Some(pin), disk_bytes: 0, damage_check })
    }

    pub(super) fn shared(&self) -> FolderInUse {
        FolderInUse(Arc::clone(&self.folder), self.entry.pin())
    }

    pub(super) const fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    /// Makes the store count what the folder holds now.
    pub(super) async fn account(&mut self) -> Result<(), Error> {
        let folder = self.shared();
        self.disk_bytes = blocking_io(WHAT, move || measure(&folder.path())).await?.bytes;
        self.entry.resize(self.disk_bytes).await.map_err(|error| Error::fault(WHAT, error))
    }

    fn pin_if_intact(&self) -> Option<ExternalPin> {
        self.damage_check.check().ok().and_then(|()| self.entry.pin())
    }

    async fn download(
        mut self,
        store: Arc<dyn SaveStore>,
        save: &StoredSave,
        limits: SaveLimits,
    ) -> Result<Self, Error> {
        let reserving = self.entry.resize(self.disk_bytes + save.content_bytes);
        reserving.await.map_err(|error| Error::fault(WHAT, error))?;
        let (folder, save) = (self.shared(), save.clone());
        let downloading = move || {
            store.download(&save, &folder.path(), limits.items).map_err(|it| Error::fault(WHAT, it))
        };
        blocking(WHAT, downloading).await?;
        self.account().await.map(|()| self)
    }
}

impl FolderInUse {
    pub(super) fn path(&self) -> PathBuf {
        self.0.part(FolderPart::Root)
    }
}

impl ReadySave {
    /// `None` unless `slot` has an intact copy of `save`.
    fn of(
        slot: OwnedRwLockReadGuard<Option<ReadyCopy>>,
        save: &Save,
        limits: SaveLimits,
    ) -> Option<Self> {
        let copy = OwnedRwLockReadGuard::try_map(slot, Option::as_ref).ok()?;
        let pin = copy.folder.pin_if_intact().filter(|_| copy.of.digests == save.stored.digests)?;
        let folder = FolderInUse(Arc::clone(&copy.folder.folder), Some(pin));
        Some(Self { save: save.clone(), copy, folder, limits })
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.copy.folder.disk_bytes
    }

    /// Fills the empty `files` of a runner whose job takes over the `kept` paths.
    pub(super) async fn copy_into(
        self,
        mut files: RunnerFiles,
        kept: KeptPaths,
    ) -> Result<RunnerFiles, Error> {
        let copying = move || {
            let Self { save, copy: _unchanged, folder, limits } = self;
            let from = (&*folder.path(), save.stored.content_bytes);
            files.restore(from, &kept, limits).map(|()| files)
        };
        blocking_io(WHAT, copying).await
    }
}
