//! Hosts the live stdout and stderr of an action on an external worker. The worker relays the start
//! of each log to this node, and readers get the rest from the finished blob.
//!
//! These logs are not backed up in this node's journal: their IDs name the worker as host, so no
//! reader would look there.

use std::{fs::File, io::Write as _, mem, path::PathBuf, sync::Arc};

use bbb_digest::{Digest, InstanceName};
use bbb_disk::ExternalPin;
use bbb_reapi::LogHost;
use bbb_store::{Error, blocking_io};
use bytes::Bytes;

use super::{ActionLogs, LocalLogs, client_logs::RESERVATION_BYTES, writer::remove_in_background};

/// The stdout and stderr of one attempt. Dropping this without calling `end` marks them as
/// interrupted.
pub struct RelayedLogs {
    node: Arc<LocalLogs>,
    // Dropped before the files, which it reads.
    logs: ActionLogs,
    files: [RelayedFile; 2],
    /// The disk cache space for the files, in units of [`RESERVATION_BYTES`].
    reservations: Vec<ExternalPin>,
}

/// Removed when dropped.
struct RelayedFile {
    path: PathBuf,
    len: u64,
}

impl LocalLogs {
    /// Like [`LocalLogs::begin`], for an action of the external worker `worker`.
    ///
    /// # Errors
    /// If the files cannot be created.
    pub async fn begin_relayed(
        self: &Arc<Self>,
        worker: &str,
        instance: &InstanceName,
        number: u128,
    ) -> Result<RelayedLogs, Error> {
        let paths = [(); 2].map(|()| self.folder.join(uuid::Uuid::new_v4().to_string()));
        let files = blocking_io("creating the logs of an external worker", move || {
            let files = paths.map(|path| RelayedFile { path, len: 0 });
            files.iter().try_for_each(|file| File::create_new(&file.path).map(drop))?;
            Ok(files)
        })
        .await?;
        let paths = files.each_ref().map(|file| file.path.clone());
        let logs = self.begin_at(LogHost::of_node(worker), instance, number, paths);
        Ok(RelayedLogs { node: Arc::clone(self), logs, files, reservations: Vec::new() })
    }
}

impl RelayedLogs {
    /// Appends to stdout or stderr. A piece that does not start at the end is ignored.
    ///
    /// # Errors
    /// If the piece cannot be stored. The log then grows no further until it ends.
    pub async fn append(&mut self, is_stderr: bool, offset: u64, data: Bytes) -> Result<(), Error> {
        let bytes = data.len() as u64;
        let index = usize::from(is_stderr);
        if offset != self.files[index].len {
            return Ok(());
        }
        let total_bytes = bytes + self.files.iter().map(|file| file.len).sum::<u64>();
        while (self.reservations.len() as u64) * RESERVATION_BYTES < total_bytes {
            let entry = self.node.external_entries.add(RESERVATION_BYTES, Box::new(|| {})).await?;
            let full = || Error::Full { size_bytes: bytes, what: "--cache_size".into() };
            self.reservations.push(entry.pin().ok_or_else(full)?);
        }
        let path = self.files[index].path.clone();
        let append = move || File::options().append(true).open(path)?.write_all(&data);
        blocking_io("appending to the log of an external worker", append).await?;
        self.files[index].len += bytes;
        Ok(())
    }

    /// Ends both logs with their digests. The blobs must be stored.
    pub fn end(self, stdout: Digest, stderr: Digest) {
        self.logs.end(stdout, stderr);
    }
}

impl Drop for RelayedFile {
    fn drop(&mut self) {
        remove_in_background(mem::take(&mut self.path));
    }
}
