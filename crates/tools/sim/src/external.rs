//! The link of a simulated external worker, which reaches the scheduler through a node on any
//! machine.
//!
//! The node's side is the relay of `bbb-worker-gateway` without its checks. The worker reads its
//! own machine's store.

use std::sync::Arc;

use bbb_dyn_async::dyn_async;
use bbb_node_rpc::work::StreamEnds;
use bbb_scheduler::{
    DispatchError, FromWorker, HeldTask, HeldTaskState, Progress, SchedulerEnd, ToWorker,
    WorkerConnection, WorkerOffer,
};
use bbb_worker::Attach;
use tokio::sync::{mpsc, oneshot};

use crate::{net::Host, node::Cluster};

/// In a seed with this bit, every second machine has an external worker. Other seeds keep their
/// histories.
pub const EXTERNAL_WORKERS: u64 = 1 << 63;

/// Dials a random machine, as a load balancer does.
pub(crate) struct LoadBalancer {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) from: Host,
}

#[dyn_async]
impl Attach for LoadBalancer {
    async fn attach(
        &self,
        offer: WorkerOffer,
        mut holdings: Vec<HeldTask>,
    ) -> Result<WorkerConnection, DispatchError> {
        let Cluster { world, net, machines, .. } = &*self.cluster;
        let to = world.below(machines.len());
        net.travel(self.from, to).await.map_err(|_| DispatchError::Stopped)?;
        let node = machines[to].node().ok_or(DispatchError::Stopped)?;
        // A node takes an outcome only under a lease.
        for holding in holdings.iter_mut().filter(|it| matches!(it.state, HeldTaskState::Ended(_)))
        {
            holding.state = HeldTaskState::Held(Progress::Uploading);
        }
        let (link, SchedulerEnd { to_worker, reports }) =
            WorkerConnection::pair(offer.max_leases() + holdings.len() as u32);
        let (reply, attached) = oneshot::channel();
        let dispatch = Arc::clone(&node.dispatch);
        node.spawn("external worker", async move {
            let attached =
                dispatch.attach(offer, holdings).await.map(WorkerConnection::into_channels);
            let _gone = reply.send(attached.map(|(to, from)| StreamEnds { to, from }));
        });
        let remote = attached.await.map_err(|_| DispatchError::Stopped)??;
        let StreamEnds { to, from } = net.join(self.from, to, remote);
        world.spawn("external stream", async move {
            tokio::select! {
                biased;
                () = forward::<FromWorker>(reports, to) => {}
                () = forward::<ToWorker>(from, to_worker) => {}
            }
        });
        Ok(link)
    }
}

async fn forward<T>(mut from: mpsc::Receiver<T>, to: mpsc::Sender<T>) {
    while let Some(message) = from.recv().await
        && to.send(message).await.is_ok()
    {}
}
