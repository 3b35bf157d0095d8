//! The index from log IDs to the CAS digests of finished logs, which lets any node serve them. It
//! is stored in small records called pages.
//!
//! Logs are grouped by instance, node and start second. Each flush writes one page per group, so
//! many short actions share one request. A group's pages are numbered, and readers scan them in
//! order.
//!
//! A page is a named record with one labelled blob per log, under a name derived from the group.
//! Like every record, it expires before the blobs it references.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex},
};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_reapi::{LogHost, LogId, LogResource};
use bbb_store::{Instances, Namespace::LogPages, Record, RecordName, Result};
use bbb_sync::lock;

/// The maximum number of logs queued for a page. Further logs can be found only while the node has
/// their digests in memory.
const MAX_PENDING: usize = 64 << 10;

/// The maximum number of logs per page.
const MAX_IN_PAGE: usize = 4096;

/// The number of a group's last page. Further flushes replace that page.
const LAST_PAGE: u32 = 1024;

/// The instance, node and start second that the logs of a page share.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PageGroup {
    instance: InstanceName,
    host: LogHost,
    began: u32,
}

pub(super) struct LogIndex {
    instances: Arc<Instances>,
    pending: Mutex<PendingLogs>,
}

#[derive(Default)]
struct PendingLogs {
    groups: BTreeMap<PageGroup, Vec<(LogId, Digest)>>,
    count: usize,
}

impl PendingLogs {
    fn add(&mut self, group: PageGroup, logs: &[(LogId, Digest)]) {
        self.count += logs.len();
        self.groups.entry(group).or_default().extend_from_slice(logs);
    }
}

impl LogIndex {
    pub(super) fn new(instances: Arc<Instances>) -> Self {
        Self { instances, pending: Mutex::default() }
    }

    /// Queues a log for the next flush. Returns false if the queue is full.
    pub(super) fn enqueue(&self, log: &LogResource, digest: Digest) -> bool {
        let mut pending = lock(&self.pending);
        if pending.count >= MAX_PENDING {
            tracing::warn!(
                id = "log_index_full", %log,
                "Log index queue is full; this log will only be readable for a short time. Check the bucket, or the disk without one"
            );
            return false;
        }
        pending.add(group(log), &[(log.id, digest)]);
        true
    }

    /// Writes pages for the queued logs and returns the logs written. Failed ones are queued again.
    pub(super) async fn flush(&self) -> Vec<LogResource> {
        let groups = mem::take(&mut *lock(&self.pending)).groups;
        let mut flushed = Vec::new();
        for (group, logs) in groups {
            for page_logs in logs.chunks(MAX_IN_PAGE) {
                match self.write(&group, page_logs).await {
                    Ok(()) => {
                        let named = page_logs.iter().map(|(id, _)| (group.instance.clone(), *id));
                        flushed.extend(named.map(|(instance, id)| LogResource { instance, id }));
                    }
                    Err(error) => {
                        tracing::warn!(
                            id = "log_index_write_failed", %error,
                            "Failed to write the index of finished logs; will retry. Check the bucket, or the disk without one"
                        );
                        lock(&self.pending).add(group.clone(), page_logs);
                    }
                }
            }
        }
        flushed
    }

    async fn write(&self, group: &PageGroup, logs: &[(LogId, Digest)]) -> Result<()> {
        let pages = self.instances.get(&group.instance).records;
        let mut number = 0;
        // Skip existing pages, which this process or a previous one wrote.
        while number < LAST_PAGE && pages.get(LogPages, &page_name(group, number)).await?.is_some()
        {
            number += 1;
        }
        let blobs = logs.iter().map(|(log, digest)| (label(*log, digest.function()), *digest));
        let page = Record { blobs: blobs.collect(), ..Record::default() };
        pages.put(LogPages, &page_name(group, number), page).await
    }

    /// Looks up the digest of a finished log in the queue and the stored pages.
    pub(super) async fn find(&self, log: &LogResource) -> Result<Option<Digest>> {
        let group = group(log);
        if let Some(pending) = lock(&self.pending).groups.get(&group)
            && let Some((_, digest)) = pending.iter().find(|(id, _)| *id == log.id)
        {
            return Ok(Some(*digest));
        }
        let pages = self.instances.get(&log.instance).records;
        for number in 0..=LAST_PAGE {
            let Some(page) = pages.get(LogPages, &page_name(&group, number)).await? else {
                return Ok(None);
            };
            let prefix = format!("{}/", log.id);
            if let Some((_, digest)) =
                page.blobs.iter().find(|(label, _)| label.starts_with(&prefix))
            {
                return Ok(Some(*digest));
            }
        }
        Ok(None)
    }
}

fn group(log: &LogResource) -> PageGroup {
    PageGroup { instance: log.instance.clone(), host: log.id.host, began: log.id.began() }
}

/// The label of a log in a page, which also records the digest function.
fn label(log: LogId, function: Function) -> String {
    format!("{log}/{function}")
}

fn page_name(PageGroup { host, began, .. }: &PageGroup, number: u32) -> RecordName {
    let name = format!("log page {:016x} {began:08x} {number}", host.0);
    Digest::of(Function::Sha256, name.as_bytes()).into()
}

#[cfg(test)]
mod tests {
    use bbb_reapi::Channel;

    use super::*;
    use crate::tests::{Rig, log};

    #[tokio::test]
    async fn a_log_on_the_last_page_is_found() {
        let rig = Rig::start();
        let log = log(LogHost(1), 7, Channel::Stdout);
        let pages = rig.instances.get(&log.instance).records;
        for number in 0..LAST_PAGE {
            pages.put(LogPages, &page_name(&group(&log), number), Record::default()).await.unwrap();
        }
        let index = LogIndex::new(Arc::clone(&rig.instances));
        let digest = Digest::empty(Function::Sha256);
        index.write(&group(&log), &[(log.id, digest)]).await.unwrap();
        assert_eq!(index.find(&log).await.unwrap(), Some(digest));
    }
}
