//! Sends the output of running commands to the node, which serves it as live logs.

use std::{
    collections::VecDeque, fs::File, os::unix::fs::FileExt as _, path::Path, time::Duration,
};

use bbb_scheduler::OperationId;
use bbb_work_wire::{MAX_LIVE_LOG_BYTES, id, proto::LogPiece};
use rustix::fs::{Mode, OFlags};

use crate::client::ClusterClient;

pub(crate) const POLL_EVERY: Duration = Duration::from_millis(250);
const PIECE_BYTES: usize = 64 << 10;

/// How much of each log one stream has carried. The log that has waited longest comes first.
#[derive(Default)]
pub(crate) struct SentLogs {
    logs: VecDeque<SentLog>,
}

#[derive(Clone, Copy)]
struct SentLog {
    operation: OperationId,
    is_stderr: bool,
    bytes: u64,
}

impl SentLogs {
    pub(crate) fn is_empty(&self) -> bool {
        self.logs.is_empty()
    }

    pub(crate) fn begin(&mut self, operation: OperationId) {
        self.logs.extend([false, true].map(|is_stderr| SentLog { operation, is_stderr, bytes: 0 }));
    }

    pub(crate) fn end(&mut self, operation: OperationId) {
        self.logs.retain(|log| log.operation != operation);
    }

    /// What the commands have printed since the last call, in at most `limit` pieces.
    pub(crate) async fn new_pieces(
        &mut self,
        cluster: &ClusterClient,
        limit: usize,
    ) -> Vec<LogPiece> {
        let path = |log: &SentLog| {
            cluster.with_task(log.operation, |task| {
                Some(task.logs.as_ref()?[usize::from(log.is_stderr)].clone())
            })?
        };
        let open = self.logs.iter().filter(|log| log.bytes < MAX_LIVE_LOG_BYTES);
        let files: Vec<_> = open.filter_map(|log| Some((*log, path(log)?))).collect();
        let reading = bbb_sync::spawn_blocking(move || {
            let grown =
                files.into_iter().filter_map(|(log, path)| Some((log, read(&path, log.bytes)?)));
            grown.take(limit).collect::<Vec<_>>()
        });
        let mut pieces = Vec::new();
        for (log @ SentLog { operation, is_stderr, bytes }, data) in
            reading.await.unwrap_or_default()
        {
            // Once a command has ended, another may reuse its files. So drop the data unless the
            // command was still running after the read.
            if path(&log).is_some() {
                self.logs
                    .retain(|other| (other.operation, other.is_stderr) != (operation, is_stderr));
                self.logs.push_back(SentLog { bytes: bytes + data.len() as u64, ..log });
                pieces.push(LogPiece {
                    operation: id(operation),
                    is_stderr,
                    offset: bytes,
                    data: data.into(),
                });
            }
        }
        pieces
    }
}

/// Reads the next piece of a log; `None` if nothing is new or the read fails. It neither follows
/// symlinks nor blocks, because an action without a sandbox may have replaced the file with a
/// symlink or FIFO.
fn read(path: &Path, offset: u64) -> Option<Vec<u8>> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty()).ok()?);
    let new_bytes = file.metadata().ok()?.len().checked_sub(offset).filter(|it| *it > 0)?;
    let mut data = vec![0; new_bytes.min(PIECE_BYTES as u64) as usize];
    file.read_exact_at(&mut data, offset).ok()?;
    Some(data)
}
