//! The part of `LocalLogs` that creates, appends to and finishes the logs that clients write
//! through the LogStream API.
//!
//! Their number and size are limited, and their files count against the disk cache's size.

use std::{io, path::Path, sync::Arc, time::SystemTime};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_reapi::{Channel, LogId, LogResource, LogWriteResource};
use bbb_store::{Cas, Error, HashedFile, ReadOptions, Result, SourceStream, blocking, blocking_io};
use bbb_sync::lock;
use futures::TryStreamExt as _;

use super::{
    LocalLogs, LogError, LogPiece, LogWriteStatus,
    live_log::LiveLog,
    writer::{ClientLogWriter, LogFile, QuotaShare},
};

/// The size limit for one client-written log.
const MAX_LOG_BYTES: u64 = 1 << 30;

/// The unit in which a log reserves disk cache space.
pub(super) const RESERVATION_BYTES: u64 = 256 << 10;

impl LocalLogs {
    pub(super) async fn create_client_log(
        &self,
        instance: &InstanceName,
    ) -> Result<LogWriteResource, LogError> {
        // A log's number is its start time in Unix seconds (32 bits), then 96 random bits.
        let random = uuid::Uuid::new_v4().as_u128() & ((1 << 96) - 1);
        let began = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let number = u128::from(began as u32) << 96 | random;
        let id = LogId { host: self.host, number, channel: Channel::Written };
        let log = LogResource { instance: instance.clone(), id };
        let path = self.folder.join(id.to_string());
        let share = self.quota.take_log()?;
        let file_path = path.clone();
        let file = blocking_io("creating a log", move || LogFile::make(file_path)).await?;
        let writer = ClientLogWriter::new(file, share);
        let token = writer.token;
        lock(&self.table).live.insert(log.clone(), LiveLog::new(path, Some(writer)));
        Ok(LogWriteResource { log, token })
    }

    pub(super) async fn append_to_client_log(
        &self,
        log: &LogWriteResource,
        piece: LogPiece,
    ) -> Result<LogWriteStatus, LogError> {
        let live = match self.find_writable(log) {
            Ok(live) => live,
            Err(error) => {
                // A finished log's token is not kept. No check is needed: any reader can see that
                // it ended.
                let has_ended = lock(&self.table).ended.contains_key(&log.log);
                return Err(if has_ended { LogError::Ended } else { error });
            }
        };
        let share = self.reserve_space(&live, &piece).await?;
        let is_last = piece.is_last;
        let writing = Arc::clone(&live);
        let append = move || match &writing.writer {
            Some(writer) => Ok(writer.append(&piece, share)),
            None => Ok(Err(LogError::Unknown)),
        };
        let committed = blocking("appending to a log", append).await??;
        // Wakes the readers.
        live.status.send_modify(|_| {});
        if is_last {
            self.finish(&log.log, &live).await?;
        }
        Ok(LogWriteStatus { committed, has_ended: is_last })
    }

    pub(super) fn client_log_status(
        &self,
        log: &LogWriteResource,
    ) -> Result<LogWriteStatus, LogError> {
        match self.find_writable(log) {
            Ok(live) => {
                let state =
                    live.writer.as_ref().map(ClientLogWriter::state).ok_or(LogError::Unknown)?;
                Ok(LogWriteStatus { committed: state.len, has_ended: state.has_ended })
            }
            Err(error) => match lock(&self.table).ended.get(&log.log) {
                Some(digest) => {
                    Ok(LogWriteStatus { committed: digest.size_bytes(), has_ended: true })
                }
                None => Err(error),
            },
        }
    }

    /// Stores an ended log in the CAS. Safe to cancel and retry. Concurrent calls run one at a
    /// time.
    pub(super) async fn finish(
        &self,
        log: &LogResource,
        live: &Arc<LiveLog>,
    ) -> Result<(), LogError> {
        let Some(writer) = &live.writer else { return Err(LogError::Unknown) };
        let _guard = writer.finishing.lock().await;
        if !live.is_live() {
            return Ok(());
        }
        let hashed = hashed(live).await?;
        let digest = hashed.digest();
        let cas = self.instances.get(&log.instance).cas;
        let stored = match cas.put(digest, hashed.into()).await {
            Err(_) if is_gone(&live.path) => store_again(&*cas, digest).await,
            stored => stored,
        };
        match stored {
            Ok(()) => {
                // A page of the log index lets other nodes find the blob.
                self.mark_ended(log, live, digest, /* needs_page */ true);
                Ok(())
            }
            // The file is gone, and the CAS has no copy either.
            Err(Error::Missing(_)) => {
                self.interrupt(log, live);
                Err(LogError::Truncated)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Looks up a live client-written log and checks the token.
    fn find_writable(&self, log: &LogWriteResource) -> Result<Arc<LiveLog>, LogError> {
        let live = lock(&self.table).live.get(&log.log).cloned().ok_or(LogError::Unknown)?;
        match &live.writer {
            Some(writer) if writer.token == log.token => Ok(live),
            _ => Err(LogError::Unknown),
        }
    }

    /// Reserves quota and disk cache space for a chunk.
    async fn reserve_space(
        &self,
        live: &LiveLog,
        piece: &LogPiece,
    ) -> Result<QuotaShare, LogError> {
        let bytes = piece.data.len() as u64;
        let Some(writer) = &live.writer else { return Err(LogError::Unknown) };
        let (len, taken) = {
            let state = writer.state();
            (state.len + bytes, state.reservations.len() as u64 * RESERVATION_BYTES)
        };
        if len > MAX_LOG_BYTES {
            return Err(LogError::Full(format!("a log is limited to {MAX_LOG_BYTES} bytes")));
        }
        let mut reservations = Vec::new();
        while taken + reservations.len() as u64 * RESERVATION_BYTES < len {
            // Pin the reservation so that it is not evicted while the log is open.
            let cache_entry = self.external_entries.add(RESERVATION_BYTES, Box::new(|| {})).await?;
            let full =
                || LogError::Full("the cache is full of entries in use (--cache_size)".into());
            reservations.push(cache_entry.pin().ok_or_else(full)?);
        }
        let share = self.quota.take_bytes(bytes)?;
        writer.state().reservations.append(&mut reservations);
        Ok(share)
    }
}

/// Hashes the log's file and caches the result, because a failed `put` may already have moved the
/// file.
async fn hashed(live: &Arc<LiveLog>) -> Result<HashedFile, LogError> {
    let live = Arc::clone(live);
    let hash = move || {
        let Some(writer) = &live.writer else { return Ok(Err(LogError::Unknown)) };
        if let Some(hashed) = writer.state().hashed.clone() {
            return Ok(Ok(hashed));
        }
        let hashed = HashedFile::hash(Function::Sha256, &live.path)
            .map_err(|error| Error::unavailable("hashing a log", error))?;
        writer.state().hashed = Some(hashed.clone());
        Ok(Ok(hashed))
    };
    blocking("hashing a log", hash).await?
}

fn is_gone(path: &Path) -> bool {
    path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Retries a `put` from the CAS's own copy, after one tier took the file and another tier failed.
async fn store_again(cas: &dyn Cas, digest: Digest) -> Result<()> {
    let blob = cas.get(digest, ReadOptions::ALL).await?;
    let stream: SourceStream = Box::pin(blob.into_stream().map_err(io::Error::other));
    cas.put(digest, stream.into()).await
}
