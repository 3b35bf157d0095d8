//! Starts the task that takes a cluster's node out of service while it alone cannot work.

use std::sync::Arc;

use bbb_distrust::Distrust;
use bbb_dyn_async::dyn_async;
use bbb_health::{NodeHealth, kinds};
use bbb_lifecycle::TaskGroup;
use bbb_membership::MembershipHandle;
use bbb_node_rpc::{Fitness, LocalNode, work::SchedulerHandle};

use super::data::NodeStores;

/// `None` outside a cluster.
pub(super) fn start(
    stores: &NodeStores,
    scheduler: &SchedulerHandle,
    health: &NodeHealth,
    tasks: &TaskGroup,
) -> Option<Arc<Fitness>> {
    let membership = stores.membership.as_ref()?;
    let SchedulerHandle::Cluster(dispatch) = scheduler else { return None };
    let node = ThisNode {
        health: health.clone(),
        distrust: Arc::clone(&stores.distrust),
        cluster: membership.cluster().clone(),
    };
    let fitness = membership.fitness(node, Arc::clone(dispatch));
    tasks.spawn_until_stop("fitness", Arc::clone(&fitness).run());
    Some(fitness)
}

struct ThisNode {
    health: NodeHealth,
    distrust: Arc<Distrust>,
    cluster: MembershipHandle,
}

#[dyn_async]
impl LocalNode for ThisNode {
    fn disk_hang(&self) -> Option<String> {
        self.health.cause(&kinds::DISK_HANGS)
    }

    fn has_had_clients(&self) -> bool {
        self.health.healthz.has_had_clients()
    }

    async fn catch_up(&self) -> bool {
        self.distrust.catch_up().await
    }

    fn rejoin(&self) {
        self.cluster.rejoin();
    }
}
