//! Space reservations and eviction. Every write reserves its space first, and evicts if needed. A
//! background task keeps some space free, so that writes rarely wait.

use std::{
    collections::HashSet,
    fs,
    panic::{self, AssertUnwindSafe},
    sync::{Arc, atomic::Ordering},
};

use bbb_lifecycle::Stop;
use bbb_store::{Error, Result};

use super::{
    Disk, blocking, file,
    index::{Key, RemoveCallback, Victim, VictimKind, size_on_disk},
    instance::is_absent,
};

/// The most entries evicted per batch.
const VICTIMS_AT_ONCE: usize = 64;

/// Background eviction starts when the free space is below the limit divided by this.
const START_HEADROOM_DIVISOR: u64 = 40;
/// Background eviction stops when the free space reaches the limit divided by this.
const STOP_HEADROOM_DIVISOR: u64 = 20;

/// The most space that background eviction keeps free.
const MAX_HEADROOM_BYTES: u64 = 8 << 30;

/// The outcome of an eviction. Other tasks reserve and release space concurrently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Evicted {
    /// Usage is at or below the target.
    Enough,
    /// Some entries were evicted, but the target may not have been reached.
    Partial,
    /// Nothing was evicted, because all entries are in use.
    Nothing,
}

/// Reserved space in the store, released on drop.
#[derive(Debug)]
pub struct Reservation {
    disk: Arc<Disk>,
    bytes: u64,
}

impl Reservation {
    /// Reserves `bytes` more.
    ///
    /// # Errors
    /// [`Error::Full`] if there is no space and all entries are in use. The reservation is then
    /// unchanged.
    pub async fn grow(&mut self, bytes: u64) -> Result<()> {
        self.disk.evict_and_reserve(bytes).await?;
        self.bytes += bytes;
        Ok(())
    }

    /// Merges another reservation of the same store into this one.
    pub fn absorb(&mut self, mut other: Self) {
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// Releases up to `bytes` of the reservation.
    pub fn release(&mut self, bytes: u64) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        if bytes > 0 {
            self.disk.index().release(bytes);
        }
    }

    /// The reserved bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Releases the reservation under the caller's index lock, so that the caller can atomically
    /// replace it with an entry.
    pub(super) fn release_locked(mut self, index: &mut super::index::Index) {
        index.release(std::mem::take(&mut self.bytes));
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.disk.index().release(self.bytes);
        }
    }
}

impl Disk {
    /// Reserves space for files outside the index, evicting if needed.
    ///
    /// # Errors
    /// [`Error::Full`] if there is no space and all entries are in use.
    pub async fn reserve(self: &Arc<Self>, bytes: u64) -> Result<Reservation> {
        self.evict_and_reserve(bytes).await?;
        Ok(Reservation { disk: Arc::clone(self), bytes })
    }

    /// Reserves space for one file, rounded up to whole blocks.
    pub async fn reserve_file(self: &Arc<Self>, size_bytes: u64) -> Result<Reservation> {
        self.reserve(size_on_disk(size_bytes)).await
    }

    /// Like [`Self::reserve_file`], but only if nothing must be evicted.
    pub(super) fn try_reserve_file(self: &Arc<Self>, size_bytes: u64) -> Option<Reservation> {
        let bytes = size_on_disk(size_bytes);
        self.take_free_bytes(bytes).then(|| Reservation { disk: Arc::clone(self), bytes })
    }

    fn take_free_bytes(&self, bytes: u64) -> bool {
        let mut index = self.index();
        let fits = bytes <= index.limit_bytes() && index.reserve(bytes);
        drop(index);
        if fits {
            self.wake_eviction();
        }
        fits
    }

    async fn evict_and_reserve(self: &Arc<Self>, bytes: u64) -> Result<()> {
        if self.take_free_bytes(bytes) {
            return Ok(());
        }
        let limit_bytes = self.index().limit_bytes();
        let full = || Error::Full {
            size_bytes: bytes,
            what: format!("the limit of {limit_bytes} bytes for {}", self.layout.root().display()),
        };
        if bytes > limit_bytes {
            return Err(full());
        }
        self.wait_for_snapshot_load().await?;
        loop {
            // The ceiling is the limit, except while a store is still above a lowered limit.
            let ceiling_bytes = self.index().ceiling_bytes();
            let evicted = self.evict_batch(ceiling_bytes - bytes).await?;
            if self.index().reserve(bytes) {
                return Ok(());
            }
            if evicted == Evicted::Nothing {
                return Err(full());
            }
        }
    }

    /// Evicts entries because the file system is full before the store has reached its limit.
    pub(super) async fn evict_for_full_disk(self: &Arc<Self>, size_bytes: u64) -> Result<Evicted> {
        let wanted = size_on_disk(size_bytes).saturating_mul(2).max(1 << 20);
        let target = self.index().taken_bytes().saturating_sub(wanted);
        self.evict(target).await
    }

    /// Evicts until usage is at most `target_bytes`, or all remaining entries are in use.
    pub(super) async fn evict(self: &Arc<Self>, target_bytes: u64) -> Result<Evicted> {
        let mut outcome = Evicted::Nothing;
        loop {
            match self.evict_batch(target_bytes).await? {
                Evicted::Enough => return Ok(Evicted::Enough),
                Evicted::Partial => outcome = Evicted::Partial,
                Evicted::Nothing => return Ok(outcome),
            }
        }
    }

    /// Evicts one batch towards `target_bytes`. Batches run one at a time, so that no caller gives
    /// up while space is about to become free. Waits until the previous process's index snapshot is
    /// loaded, because its entries are the oldest.
    pub(super) async fn evict_batch(self: &Arc<Self>, target_bytes: u64) -> Result<Evicted> {
        self.wait_for_snapshot_load().await?;
        let lock = Arc::clone(&self.eviction).lock_owned().await;
        if self.index().taken_bytes() <= target_bytes {
            return Ok(Evicted::Enough);
        }
        let disk = Arc::clone(self);
        blocking("evicting", move || {
            let _lock = lock;
            let Some(victims) = disk.take_victims(target_bytes) else {
                return Ok(Evicted::Nothing);
            };
            disk.remove_victims(victims);
            let is_enough = disk.index().taken_bytes() <= target_bytes;
            Ok(if is_enough { Evicted::Enough } else { Evicted::Partial })
        })
        .await
    }

    /// Removes a batch of victims from the index, without deleting their files. The batch is empty
    /// if usage is at most `target_bytes`. Returns `None` if usage is higher and all entries are in
    /// use.
    pub(super) fn take_victims(&self, target_bytes: u64) -> Option<Vec<Victim>> {
        let mut index = self.index();
        let mut taken = index.taken_bytes();
        let mut victims: Vec<Victim> = Vec::new();
        // An external entry, such as a staged input tree, ends the batch. Its removal unpins blobs
        // that may be older than the next victims.
        let is_external = |victim: &Victim| matches!(victim.what, VictimKind::ExternalEntry(_));
        while taken > target_bytes
            && victims.len() < VICTIMS_AT_ONCE
            && !victims.last().is_some_and(is_external)
        {
            match index.take_victim() {
                Some(victim) => {
                    taken -= victim.bytes.min(taken);
                    victims.push(victim);
                }
                None if victims.is_empty() => return None,
                None => break,
            }
        }
        Some(victims)
    }

    /// Deletes the victims and releases their space.
    pub(super) fn remove_victims(&self, victims: Vec<Victim>) {
        let mut instances = HashSet::new();
        for Victim { what, bytes } in victims {
            match what {
                VictimKind::File(key) => {
                    self.remove_evicted(&key, bytes);
                    instances.insert(key.instance);
                }
                VictimKind::ExternalEntry(on_evict) => self.evict_external(on_evict, bytes),
            }
            self.counters.evictions.fetch_add(1, Ordering::Relaxed);
            self.counters.evicted_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        for instance in instances {
            self.remove_folders_if_unused(&self.instance_folders.get(instance));
        }
    }

    /// Removes the folders of an instance that has no entries; blocks.
    pub(super) fn remove_folders_if_unused(&self, segment: &str) {
        if self
            .instance_folders
            .known(segment)
            .is_none_or(|instance| self.index().is_unused(instance))
        {
            for folder in self.layout.instance_folders(segment) {
                // One level for the digest function, one for the first byte of the hash.
                file::remove_empty_folders(&folder, 2);
            }
        }
    }

    fn remove_evicted(&self, key: &Key, bytes: u64) {
        let path = self.path(key);
        let _path_lock = self.path_lock(key.digest);
        // If the entry was stored again meanwhile, the file at this path is the new one.
        let was_stored_again = self.index().find(key).is_some();
        let removed = if was_stored_again { Ok(()) } else { fs::remove_file(&path) };
        match removed {
            Err(error) if !is_absent(&error) => {
                tracing::error!(
                    id = "eviction_failed", path = %path.display(), %error,
                    "Failed to delete an evicted file; it still takes space. Check that --cache_dir is writable, and then restart the node"
                );
            }
            _ => {}
        }
        self.index().finish_eviction(key, bytes);
        self.forget_in_memory(key);
    }

    fn evict_external(&self, on_evict: RemoveCallback, bytes: u64) {
        // A panic in another component's callback must not stop eviction.
        if panic::catch_unwind(AssertUnwindSafe(on_evict)).is_err() {
            tracing::error!(
                id = "removal_panicked",
                bytes,
                "The callback that removes an evicted staged tree or log panicked; its files may still take space. Please report this bug, and restart the node to free it"
            );
        }
        self.index().release_evicted(bytes);
    }

    /// Evicts in the background to keep some space free, until `stop` is requested.
    pub(super) async fn evict_in_background(self: Arc<Self>, stop: Stop) {
        if self.wait_for_snapshot_load().await.is_err() {
            return;
        }
        loop {
            tokio::select! {
                () = stop.requested() => return,
                () = self.eviction_wanted.notified() => {}
            }
            let target = self.usage_with_headroom(STOP_HEADROOM_DIVISOR);
            match self.evict_batch(target).await {
                Ok(Evicted::Partial) => self.eviction_wanted.notify_one(),
                Ok(Evicted::Enough | Evicted::Nothing) => {}
                Err(error) => {
                    tracing::error!(
                        id = "eviction_failed", %error,
                        "Background eviction failed; later writes start it again. If this repeats, check the disk of --cache_dir"
                    );
                }
            }
        }
    }

    /// Wakes background eviction if free space is low.
    pub(super) fn wake_eviction(&self) {
        let target = self.usage_with_headroom(START_HEADROOM_DIVISOR);
        if self.index().taken_bytes() > target {
            self.eviction_wanted.notify_one();
        }
    }

    /// The usage at which `1/divisor` of the limit is free, with the free space capped for large
    /// stores.
    fn usage_with_headroom(&self, divisor: u64) -> u64 {
        let limit = self.settings.limit_bytes;
        // The cap is `MAX_HEADROOM_BYTES` where eviction stops, and half of that where it starts.
        limit - (limit / divisor).min(MAX_HEADROOM_BYTES * STOP_HEADROOM_DIVISOR / divisor)
    }
}
