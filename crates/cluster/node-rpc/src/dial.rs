//! How calls reach another node: the trait [`Dialer`], and its implementation by HTTP/2 over mutual
//! TLS.

mod connector;
mod on_demand;

use std::{io, sync::Arc};

use bbb_lifecycle::TaskGroup;
use bbb_membership::MemberId;
use rustls::pki_types::ServerName;
use tonic::{body::Body, transport::Endpoint};
use tower::{ServiceExt as _, service_fn, util::BoxCloneSyncService};

use self::{connector::Connector, on_demand::OnDemandChannel};
use crate::{PeerTimeouts, traffic::Traffic};

/// HTTP/2 receive windows, per stream and per connection.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// The largest accepted HTTP/2 frame.
const MAX_FRAME_BYTES: u32 = 256 << 10;

/// Sends gRPC requests to one node. An error means that the node was not reached, or that its
/// answer was lost.
pub type PeerChannel = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, io::Error>;

/// Opens channels to other nodes. The simulation has its own.
pub trait Dialer: Send + Sync + 'static {
    /// A new channel, which connects on first use and again after a failure. `timeouts` bounds
    /// connecting and the keep-alive pings.
    fn dial(&self, to: &MemberId, timeouts: PeerTimeouts) -> PeerChannel;
}

/// Dials the port of a node.
pub(crate) struct TlsDialer {
    pub(crate) tls: Arc<rustls::ClientConfig>,
    pub(crate) server_name: ServerName<'static>,
    pub(crate) traffic: Arc<Traffic>,
    pub(crate) group: TaskGroup,
}

impl Dialer for TlsDialer {
    fn dial(&self, to: &MemberId, timeouts: PeerTimeouts) -> PeerChannel {
        let tls = Arc::clone(&self.tls);
        let server_name = self.server_name.clone();
        // The URI is a placeholder; the connector supplies the address and TLS.
        let endpoint = Endpoint::from_static("http://node")
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(MAX_FRAME_BYTES)
            .http2_keep_alive_interval(timeouts.ping_after)
            .keep_alive_timeout(timeouts.ping)
            .executor(Executor { group: self.group.clone() });
        let connector = Connector::new(to, tls, server_name, timeouts, &self.traffic);
        let connector = service_fn(move |_: http::Uri| connector.clone().connect());
        let open = move || endpoint.connect_with_connector_lazy(connector.clone());
        let on_demand = OnDemandChannel::new(open, &self.group);
        let call = service_fn(move |request| on_demand.channel().oneshot(request));
        PeerChannel::new(call.map_err(io::Error::other))
    }
}

/// Runs hyper's connection tasks in a task group.
#[derive(Clone)]
struct Executor {
    group: TaskGroup,
}

impl<F> hyper::rt::Executor<F> for Executor
where
    F: Future + Send + 'static,
{
    fn execute(&self, task: F) {
        self.group.spawn_until_stop("peer connection", task);
    }
}
