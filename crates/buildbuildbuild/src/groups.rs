//! The groups of a node's tasks.

use bbb_lifecycle::TaskGroup;

/// The groups of a node's tasks, in the order in which they stop.
pub(crate) struct Groups {
    /// Peer discovery. It stops first, so that a leaving node is no longer announced.
    pub(crate) meeting: TaskGroup,
    pub(crate) worker: TaskGroup,
    /// Has no tasks. Its stop ends the reads of logs that could grow indefinitely.
    pub(crate) log_readers: TaskGroup,
    pub(crate) services: TaskGroup,
    /// The tasks that make rows. They record their last ones when they stop.
    pub(crate) recording: TaskGroup,
    /// Fetches of remote assets.
    pub(crate) assets: TaskGroup,
    pub(crate) scheduler: TaskGroup,
    pub(crate) cleaning: TaskGroup,
    pub(crate) tiers: TaskGroup,
    /// The journal, its compaction and the index. They stop after all that records rows.
    pub(crate) insight: TaskGroup,
    /// Connections to other nodes.
    pub(crate) peers: TaskGroup,
    pub(crate) gossip: TaskGroup,
    pub(crate) bucket: TaskGroup,
    pub(crate) disk: TaskGroup,
}

impl Groups {
    pub(crate) fn new() -> Self {
        Self {
            meeting: TaskGroup::new("meeting"),
            worker: TaskGroup::new("worker"),
            log_readers: TaskGroup::new("log readers"),
            services: TaskGroup::new("services"),
            recording: TaskGroup::new("recording"),
            assets: TaskGroup::new("assets"),
            scheduler: TaskGroup::new("scheduler"),
            cleaning: TaskGroup::new("cleaning"),
            tiers: TaskGroup::new("tiers"),
            insight: TaskGroup::new("insight"),
            peers: TaskGroup::new("peers"),
            gossip: TaskGroup::new("gossip"),
            bucket: TaskGroup::new("bucket"),
            disk: TaskGroup::new("disk"),
        }
    }

    /// All of them, in the order in which they stop.
    pub(crate) const fn in_order(&self) -> [&TaskGroup; 14] {
        [
            &self.meeting,
            &self.worker,
            &self.log_readers,
            &self.services,
            &self.recording,
            &self.assets,
            &self.scheduler,
            &self.cleaning,
            &self.tiers,
            &self.insight,
            &self.peers,
            &self.gossip,
            &self.bucket,
            &self.disk,
        ]
    }
}
