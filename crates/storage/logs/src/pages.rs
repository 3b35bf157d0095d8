//! Pages: the index in which `LocalLogs` looks up the digests of finished logs.
//!
//! Logs are grouped by instance, node and start second. Each flush writes one page per group, so
//! many short actions share one request. A group's pages are numbered, and readers scan them in
//! order.
//!
//! A page is an `ActionResult` with one file per log, under a key derived from the log's name. It
//! has the checksum and lifetime of a result, so it expires before the blobs it references.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_reapi::{LogHost, LogId, LogResource, ToProto as _, proto::reapi};
use bbb_store::{ActionCache, Result};

/// The maximum number of logs queued for a page. Further logs can be found only while the node has
/// their digests in memory.
const MAX_PENDING: usize = 64 << 10;

/// The maximum number of logs per page.
const MAX_IN_PAGE: usize = 4096;

/// The maximum number of pages per group.
const MAX_PAGES: u32 = 1024;

/// Returns the page store of an instance.
pub type PagesOf = Box<dyn Fn(&InstanceName) -> Arc<dyn ActionCache> + Send + Sync>;

/// The instance, node and start second that the logs of a page share.
type Group = (InstanceName, LogHost, u32);

pub(super) struct Pages {
    store_for: PagesOf,
    pending: Mutex<PendingLogs>,
}

#[derive(Default)]
struct PendingLogs {
    groups: BTreeMap<Group, Vec<(LogId, Digest)>>,
    count: usize,
}

impl Pages {
    pub(super) fn new(store_for: PagesOf) -> Self {
        Self { store_for, pending: Mutex::default() }
    }

    /// Queues a log for the next flush. Returns false if the queue is full.
    pub(super) fn enqueue(&self, log: &LogResource, digest: Digest) -> bool {
        let mut pending = self.pending();
        if pending.count >= MAX_PENDING {
            tracing::warn!(%log, "Log index queue is full; this log will only be readable for a short time");
            return false;
        }
        pending.count += 1;
        pending.groups.entry(group(log)).or_default().push((log.id, digest));
        true
    }

    /// Writes pages for the queued logs and returns the logs written. Failed ones are queued again.
    pub(super) async fn flush(&self) -> Vec<LogResource> {
        let groups = mem::take(&mut *self.pending()).groups;
        let mut flushed = Vec::new();
        for (group, logs) in groups {
            for part in logs.chunks(MAX_IN_PAGE) {
                match self.write(&group, part).await {
                    Ok(()) => {
                        let named = part.iter().map(|(id, _)| (group.0.clone(), *id));
                        flushed.extend(named.map(|(instance, id)| LogResource { instance, id }));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "Failed to write the index of finished logs; will retry");
                        let mut pending = self.pending();
                        pending.count += part.len();
                        pending.groups.entry(group.clone()).or_default().extend_from_slice(part);
                    }
                }
            }
        }
        flushed
    }

    async fn write(&self, group: &Group, logs: &[(LogId, Digest)]) -> Result<()> {
        let pages = (self.store_for)(&group.0);
        let mut number = 0;
        // Skip existing pages, from this run or a previous one.
        while number < MAX_PAGES && pages.get(key(group, number)).await?.is_some() {
            number += 1;
        }
        let files = logs.iter().map(|(log, digest)| reapi::OutputFile {
            path: name(*log, digest.function()),
            digest: Some(digest.to_proto()),
            ..reapi::OutputFile::default()
        });
        let page =
            reapi::ActionResult { output_files: files.collect(), ..reapi::ActionResult::default() };
        pages.put(key(group, number), page).await
    }

    /// Looks up the digest of a finished log in the queue and the stored pages.
    pub(super) async fn find(&self, log: &LogResource) -> Result<Option<Digest>> {
        let group = group(log);
        if let Some(pending) = self.pending().groups.get(&group)
            && let Some((_, digest)) = pending.iter().find(|(id, _)| *id == log.id)
        {
            return Ok(Some(*digest));
        }
        let pages = (self.store_for)(&log.instance);
        for number in 0..MAX_PAGES {
            let Some(page) = pages.get(key(&group, number)).await? else { return Ok(None) };
            let found = page.output_files.iter().find_map(|file| digest_of(log.id, file));
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    fn pending(&self) -> MutexGuard<'_, PendingLogs> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn group(log: &LogResource) -> Group {
    (log.instance.clone(), log.id.host, log.id.began())
}

/// The file name of a log in a page, which also records the digest function.
fn name(log: LogId, function: Function) -> String {
    format!("{log}/{function}")
}

/// Returns the digest of `file` if it is the entry for `log`.
fn digest_of(log: LogId, file: &reapi::OutputFile) -> Option<Digest> {
    let (id, function) = file.path.split_once('/')?;
    let function = Function::from_name(function).filter(|_| LogId::parse(id) == Some(log))?;
    bbb_reapi::digest(function, file.digest.as_ref()?).ok()
}

/// The action cache key of a page. No real action has this digest.
fn key((_, host, began): &Group, number: u32) -> Digest {
    let name = format!("log page {:016x} {began:08x} {number}", host.0);
    Digest::of(Function::Sha256, name.as_bytes())
}
