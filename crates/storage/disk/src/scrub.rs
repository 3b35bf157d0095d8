//! The scrubber: a background task that rehashes all blobs at a limited rate and drops damaged
//! ones.
//!
//! Each round makes two passes over the index: a fast one for the entries that this process has not
//! verified yet, then a slow one for the verified entries.

use std::{sync::Arc, time::Duration};

use bbb_lifecycle::Stop;
use bbb_store::{Error, Result};
use tokio::{task, time};

use super::{
    Disk, blocking, file,
    index::{Key, SlotEntry},
    layout::FileKind,
};

/// How much faster unverified files are read than verified ones.
const UNVERIFIED_SPEEDUP: u64 = 16;

/// How many slots are visited before yielding to other tasks.
const SLOTS_AT_ONCE: u32 = 256;

/// The shortest time from one round to the next.
const ROUND_INTERVAL: Duration = Duration::from_secs(3600);

impl Disk {
    /// Scrubs all blobs in rounds, until `stop` is requested.
    pub(super) async fn scrub(self: &Arc<Self>, stop: &Stop) {
        let bytes_per_second = self.settings.scrub_bytes_per_second;
        if bytes_per_second == 0 {
            return;
        }
        loop {
            for (unverified_only, speed) in
                [(true, bytes_per_second * UNVERIFIED_SPEEDUP), (false, bytes_per_second)]
            {
                let mut slot = 0;
                let mut has_checked_all = self.is_index_complete();
                while slot < self.index().slots() {
                    if stop.is_requested() {
                        return;
                    }
                    let pause = match self.scrub_slot(slot, unverified_only).await {
                        Ok(bytes) => Duration::from_secs_f64(bytes as f64 / speed as f64),
                        Err(error) => {
                            tracing::warn!(
                                id = "scrub_failed", %error,
                                "Failed to scrub a file; the next pass tries again. If this repeats, check the disk and the permissions of --cache_dir"
                            );
                            has_checked_all = false;
                            Duration::from_secs(1)
                        }
                    };
                    slot += 1;
                    if slot % SLOTS_AT_ONCE == 0 {
                        task::yield_now().await;
                    }
                    if !pause.is_zero() && !wait(pause, stop).await {
                        return;
                    }
                }
                if unverified_only && has_checked_all {
                    // No file is left that the previous process may have failed to sync.
                    self.write_out.clear_inherited();
                }
            }
            if !wait(ROUND_INTERVAL, stop).await {
                return;
            }
        }
    }

    /// Checks the entry in a slot without marking it as used. Returns the bytes to charge against
    /// the rate limit.
    pub(super) async fn scrub_slot(
        self: &Arc<Self>,
        slot: u32,
        unverified_only: bool,
    ) -> Result<u64> {
        let Some(SlotEntry { key, charged_bytes: bytes, known }) = self.index().at(slot) else {
            return Ok(0);
        };
        // Results have a checksum that each read verifies. Blobs are skipped if they belong to the
        // other pass.
        if key.kind == FileKind::Result || known.is_verified == unverified_only {
            return Ok(0);
        }
        if unverified_only {
            self.check_without_touch(key).await?;
            return Ok(bytes);
        }
        let Some(pin) = self.pin(&key) else { return Ok(0) };
        let disk = Arc::clone(self);
        blocking("scrubbing a file", move || {
            let _pin = pin;
            disk.scrub_blocking(&key).map_err(|error| {
                Error::unavailable(format!("scrubbing {}", disk.path(&key).display()), error)
            })
        })
        .await?;
        Ok(bytes)
    }

    /// Reads a file again and drops it if it is damaged.
    pub(super) fn scrub_blocking(&self, key: &Key) -> std::io::Result<()> {
        let Ok(opened) = file::open(&self.path(key)) else {
            // Removes the entry of a deleted file, which would otherwise still be reported as
            // present.
            return self.check_blocking(key).map(|_| ());
        };
        let metadata = opened.metadata()?;
        match file::matches_digest(&opened, key.digest) {
            Ok(true) if self.is_expected(key, &metadata) => {}
            // The content is intact, so restore the metadata that marks the file as verified.
            Ok(true) => self.seal_again(&opened, key)?,
            Ok(false) => self.drop_damaged(key, Some(&metadata)),
            Err(error) => self.drop_if_damaged(key, error)?,
        }
        Ok(())
    }
}

/// Sleeps. Returns `false` if a stop interrupted it.
async fn wait(pause: Duration, stop: &Stop) -> bool {
    tokio::select! {
        () = stop.requested() => false,
        () = time::sleep(pause) => true,
    }
}
