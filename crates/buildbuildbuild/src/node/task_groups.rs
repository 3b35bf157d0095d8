//! The task groups of a node. `node.rs` gives each background task to one, and `shutdown.rs` stops
//! them in order.

use bbb_lifecycle::TaskGroup;

/// The groups of a node's tasks, in the order in which they stop.
pub(crate) struct TaskGroups {
    /// Peer discovery. It stops first, so that a leaving node is no longer announced.
    pub(crate) discovery: TaskGroup,
    pub(crate) worker: TaskGroup,
    /// Has no tasks. Its stop ends the reads of logs that could grow indefinitely.
    pub(crate) log_readers: TaskGroup,
    pub(crate) services: TaskGroup,
    /// The tasks that record build history as rows. They record their last ones when they stop.
    pub(crate) recording: TaskGroup,
    /// Fetches of remote assets.
    pub(crate) assets: TaskGroup,
    pub(crate) scheduler: TaskGroup,
    /// The worker's cleanup of action folders and staged trees.
    pub(crate) cleaning: TaskGroup,
    /// Summarizes and expires stored build events, and explains cache misses.
    pub(crate) event_maintenance: TaskGroup,
    pub(crate) tiers: TaskGroup,
    /// The row archive, its compaction and the index. They stop after all that records rows.
    pub(crate) insight: TaskGroup,
    /// Connections to other nodes.
    pub(crate) peers: TaskGroup,
    pub(crate) gossip: TaskGroup,
    pub(crate) bucket: TaskGroup,
    pub(crate) disk: TaskGroup,
}

impl TaskGroups {
    pub(crate) fn new() -> Self {
        Self {
            discovery: TaskGroup::new("meeting"),
            worker: TaskGroup::new("worker"),
            log_readers: TaskGroup::new("log readers"),
            services: TaskGroup::new("services"),
            recording: TaskGroup::new("recording"),
            assets: TaskGroup::new("assets"),
            scheduler: TaskGroup::new("scheduler"),
            cleaning: TaskGroup::new("cleaning"),
            event_maintenance: TaskGroup::new("event upkeep"),
            tiers: TaskGroup::new("tiers"),
            insight: TaskGroup::new("insight"),
            peers: TaskGroup::new("peers"),
            gossip: TaskGroup::new("gossip"),
            bucket: TaskGroup::new("bucket"),
            disk: TaskGroup::new("disk"),
        }
    }

    /// Waits for a panic that must stop the node, and names the task.
    pub(crate) async fn failed(&self) -> String {
        futures::future::select_all(self.essential().map(|group| Box::pin(group.failed()))).await.0
    }

    /// The groups that builds depend on. A panic in another one is logged and stops only that
    /// group: all nodes read the same recorded data, so one bad row could otherwise stop the whole
    /// cluster.
    const fn essential(&self) -> [&TaskGroup; 12] {
        [
            &self.discovery,
            &self.worker,
            &self.log_readers,
            &self.services,
            &self.assets,
            &self.scheduler,
            &self.cleaning,
            &self.tiers,
            &self.peers,
            &self.gossip,
            &self.bucket,
            &self.disk,
        ]
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn panic_in_recording_does_not_stop_the_node() {
        let groups = TaskGroups::new();
        for group in [&groups.recording, &groups.event_maintenance, &groups.insight, &groups.disk] {
            assert_eq!(groups.failed().now_or_never(), None);
            group.spawn("bad", async { panic!("on purpose") });
            group.failed().await;
        }
        assert_eq!(groups.failed().await, "task disk/bad panicked");
    }
}
