//! Starts the service that streams the stdout and stderr of running actions (`bbb-logs`). The
//! node's own log is in `process`.

use std::{io, sync::Arc};

use bbb_bucket::Bucket;
use bbb_disk::Disk;
use bbb_lifecycle::{Stop, TaskGroup};
use bbb_logs::{JournalFolder, LocalLogs, LogStores, Logs};
use bbb_store::{Instances, journal::JournalStore};

use crate::node::membership::Membership;

/// This node's live logs, and access to those of the whole cluster.
pub(crate) struct NodeLogs {
    pub(crate) local: Arc<LocalLogs>,
    pub(crate) all: Arc<dyn Logs>,
}

impl NodeLogs {
    /// Starts the log service. Journals of open logs go to the
    /// bucket if there is one, else to the disk. `leaving` ends reads that could last indefinitely.
    ///
    /// # Errors
    /// If the log folders cannot be created.
    pub(crate) fn start(
        node_name: &str,
        disk: &Arc<Disk>,
        bucket: Option<&Arc<Bucket>>,
        membership: Option<&Membership>,
        instances: &Arc<Instances>,
        tasks: &TaskGroup,
        leaving: Stop,
    ) -> io::Result<Self> {
        let folder = disk.dir().join("logs");
        let journals: Arc<dyn JournalStore> = match bucket {
            Some(bucket) => bucket.log_journals(),
            None => JournalFolder::start(folder.join("journal"), disk.external_entries(), tasks)?,
        };
        let stores = LogStores { journals, external_entries: disk.external_entries() };
        let written = folder.join("written");
        let instances = Arc::clone(instances);
        let local =
            LocalLogs::start(node_name, written.clone(), instances, stores, tasks, leaving)?;
        // Has the disk store recreate the folder if another program deletes it.
        disk.keep_folder(&written, |_| Ok(()))?;
        let all: Arc<dyn Logs> = match membership {
            Some(membership) => Arc::new(membership.cluster_logs(&local)),
            None => Arc::clone(&local) as _,
        };
        Ok(Self { local, all })
    }
}
