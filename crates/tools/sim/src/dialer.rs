//! Carries the gRPC calls of the cluster cache over the simulated network, to the real services of
//! the other node.

use std::{
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use bbb_membership::MemberId;
use bbb_node_rpc::{Dialer, PeerChannel, PeerTimeouts};
use http::{Request, Response};
use http_body_util::BodyExt as _;
use tokio::sync::oneshot;
use tonic::body::Body;
use tower::{ServiceExt as _, service_fn};

use crate::{
    net::{Broken, Host},
    node::Cluster,
    views,
};

/// Dials from one host.
pub(crate) struct SimulatedDialer {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) from: Host,
}

impl Dialer for SimulatedDialer {
    fn dial(&self, to: &MemberId, _: PeerTimeouts) -> PeerChannel {
        let cluster = Arc::clone(&self.cluster);
        let from = self.from;
        let to = views::host_of(to);
        PeerChannel::new(service_fn(move |request| {
            let cluster = Arc::clone(&cluster);
            async move {
                let response = call(&cluster, from, to, request).await;
                response.map_err(|Broken| io::Error::other("the simulated link is down"))
            }
        }))
    }
}

/// The response travels in one piece, once the other node has completed it.
async fn call(
    cluster: &Cluster,
    from: Host,
    to: Option<Host>,
    request: Request<Body>,
) -> Result<Response<Body>, Broken> {
    let (to, path) = (to.ok_or(Broken)?, request.uri().path());
    cluster.calls_about_pending.fetch_add(path.contains("Pending").into(), Relaxed);
    cluster.net.dial(from, to).await?;
    let node = cluster.machines[to].node().ok_or(Broken)?;
    let services = node.storage.services().ok_or(Broken)?;
    let (mut reply, replied) = oneshot::channel();
    node.spawn("cache call", async move {
        let serve = async {
            let Ok(response) = services.oneshot(request).await;
            let (head, body) = response.into_parts();
            Some(Response::from_parts(head, Body::new(body.collect().await.ok()?)))
        };
        tokio::select! {
            biased;
            () = reply.closed() => {}
            Some(response) = serve => drop(reply.send(response)),
        }
    });
    drop(node);
    let response = replied.await.map_err(|_| Broken)?;
    cluster.net.travel(to, from).await?;
    Ok(response)
}
