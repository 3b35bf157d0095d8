//! Calls between nodes over the simulated network.

use std::sync::Arc;

use bbb_dyn_async::dyn_async;
use bbb_membership::MemberId;
use bbb_node_rpc::work::{
    FromScheduler, StreamEnds, ToScheduler, Transport, Work, WorkError, WorkRequest, WorkResponse,
};
use bbb_scheduler::{FromWorker, HeldTask, ToWorker, WorkerOffer};
use tokio::sync::oneshot;

use crate::{
    net::{Broken, Host},
    node::Cluster,
    views,
};

/// Connects one host to the others.
#[derive(Debug)]
pub(crate) struct Connector {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) from: Host,
}

/// A proxy for the [`Work`] of another host.
#[derive(Debug)]
struct RemoteWork {
    cluster: Arc<Cluster>,
    from: Host,
    to: Option<Host>,
}

impl Transport for Connector {
    fn to(&self, member: &MemberId) -> Arc<dyn Work> {
        let cluster = Arc::clone(&self.cluster);
        Arc::new(RemoteWork { cluster, from: self.from, to: views::host_of(member) })
    }
}

impl RemoteWork {
    /// Runs `ask` in the remote node's process. Returns its result and the remote host.
    async fn call<T, F>(
        &self,
        ask: impl FnOnce(Arc<dyn Work>) -> F + Send,
    ) -> Result<(T, Host), WorkError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, WorkError>> + Send + 'static,
    {
        let net = &self.cluster.net;
        let to = self.to.ok_or(Broken).map_err(unreachable)?;
        net.dial(self.from, to).await.map_err(unreachable)?;
        let node = self.cluster.machines[to].node().ok_or(Broken).map_err(unreachable)?;
        let (reply, answer) = oneshot::channel();
        let asked = ask(Arc::clone(&node.work) as _);
        node.spawn("call", async move {
            // The caller may be gone.
            let _ = reply.send(asked.await);
        });
        let answer = answer.await.map_err(|_| unreachable(Broken))?;
        net.travel(to, self.from).await.map_err(unreachable)?;
        Ok((answer?, to))
    }
}

fn unreachable(_: Broken) -> WorkError {
    WorkError::Unreachable("the simulated link is down".into())
}

#[dyn_async]
impl Work for RemoteWork {
    async fn operations(&self) -> Result<StreamEnds<ToScheduler, FromScheduler>, WorkError> {
        let (remote, to) = self.call(|work| async move { work.operations().await }).await?;
        Ok(self.cluster.net.join(self.from, to, remote))
    }

    async fn worker(
        &self,
        offer: WorkerOffer,
        holdings: Vec<HeldTask>,
    ) -> Result<StreamEnds<FromWorker, ToWorker>, WorkError> {
        let send = |work: Arc<dyn Work>| async move { work.worker(offer, holdings).await };
        let (remote, to) = self.call(send).await?;
        Ok(self.cluster.net.join(self.from, to, remote))
    }

    async fn unary(&self, request: WorkRequest) -> Result<WorkResponse, WorkError> {
        let send = |work: Arc<dyn Work>| async move { work.unary(request).await };
        Ok(self.call(send).await?.0)
    }
}
