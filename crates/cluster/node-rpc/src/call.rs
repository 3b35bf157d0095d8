//! gRPC calls to a peer, with timeouts and circuit breakers. All clients in this crate call through
//! here.

use std::{error::Error as _, time::Duration};

use bbb_membership::MemberId;
use bbb_sync::Permit;
use futures::Stream;
use http::{Uri, uri::PathAndQuery};
use prost::Message;
use tokio::time::{Instant, timeout};
use tonic::{Request, Status, Streaming, client::Grpc};
use tonic_prost::ProstCodec;

use crate::{Connections, Peer, PeerChannel};

/// The default size limit of a response. Action results are the largest responses.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// Why a call to a peer failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The node was skipped because its circuit breaker is open. Try another node.
    #[error("peer skipped: its circuit breaker is open after a recent failure")]
    Skipped,
    /// The connection failed; the request may have been executed. Try another node.
    #[error("the connection to the peer failed")]
    ConnectionFailed(#[source] Box<Status>),
    /// The call timed out; the request may have been executed. Try another node.
    #[error("the peer did not answer within {0:?}")]
    TimedOut(Duration),
    /// The node returned an error status.
    #[error("the peer returned {}: {}", .0.code(), .0.message())]
    Refused(#[source] Box<Status>),
}

/// Selects which stores of a peer serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum PeerScope {
    /// The peer's disk, then the disks of other nodes that hold the blob, then the bucket.
    AllTiers,
    /// Only the peer's disk.
    DiskOnly,
}

impl PeerScope {
    fn origin(self) -> Uri {
        match self {
            Self::AllTiers => Uri::from_static("http://node"),
            // Under this path prefix, a node serves reads from its local cache only.
            Self::DiskOnly => Uri::from_static("http://node/near"),
        }
    }
}

/// What a response depends on. This decides which breaker a timeout opens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitsFor {
    /// Only the node. A timeout opens the node breaker.
    Node,
    /// The node and its bucket. A timeout opens only the bucket breaker, so the node's disk stays
    /// readable.
    Bucket,
    /// An external server, possibly for minutes. A timeout opens no breaker. Such a call skips the
    /// node only after a failed connection: even a slow node is worth asking, since it saves the
    /// cluster a second download.
    ExternalServer,
}

impl Connections {
    /// Makes a unary call to `node`, unless a relevant breaker is open.
    pub(crate) async fn call<Q, A>(
        &self,
        node: &MemberId,
        waits_for: WaitsFor,
        path: &'static str,
        message: Q,
        within: Duration,
    ) -> Result<A, CallError>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let peer = self.to(node);
        peer.call(peer.acquire_permits(waits_for)?, path, message, within).await
    }
}

impl Peer {
    /// Acquires the permits for a call. Fails if a relevant breaker is open.
    pub(crate) fn acquire_permits(&self, waits_for: WaitsFor) -> Result<BreakerPermits, CallError> {
        let now = Instant::now();
        // `enter_anyway` gives a permit that never blocks the call, but still reports its result to
        // that breaker.
        let (connection, node) = match waits_for {
            WaitsFor::Node | WaitsFor::Bucket => {
                (Some(self.connection.enter_anyway()), self.node.enter(now))
            }
            WaitsFor::ExternalServer => {
                (self.connection.enter_long_running(now), Some(self.node.enter_anyway()))
            }
        };
        let (connection, node) = connection.zip(node).ok_or(CallError::Skipped)?;
        let bucket = match waits_for {
            WaitsFor::Node | WaitsFor::ExternalServer => None,
            WaitsFor::Bucket => Some(self.bucket.enter(now).ok_or(CallError::Skipped)?),
        };
        Ok(BreakerPermits { connection, node, bucket, waits_for })
    }

    /// Acquires permits even if a breaker is open, for callers that must try this node.
    pub(crate) fn force_permits(&self) -> BreakerPermits {
        let node = self.node.enter_anyway();
        let bucket = Some(self.bucket.enter_anyway());
        let connection = self.connection.enter_anyway();
        BreakerPermits { connection, node, bucket, waits_for: WaitsFor::Bucket }
    }

    /// Makes a unary call.
    pub(crate) async fn call<Q, A>(
        &self,
        permits: BreakerPermits,
        path: &'static str,
        message: Q,
        within: Duration,
    ) -> Result<A, CallError>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        self.call_in(PeerScope::AllTiers, permits, path, message, within).await
    }

    /// Makes a unary call to the stores that `scope` selects.
    pub(crate) async fn call_in<Q, A>(
        &self,
        scope: PeerScope,
        permits: BreakerPermits,
        path: &'static str,
        message: Q,
        within: Duration,
    ) -> Result<A, CallError>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let mut grpc = self.grpc(scope);
        let response = async {
            ready(&mut grpc).await?;
            let codec = ProstCodec::<Q, A>::default();
            grpc.unary(Request::new(message), PathAndQuery::from_static(path), codec).await
        };
        permits.observe(within, response).await.map(tonic::Response::into_inner)
    }

    /// Makes a client-streaming call.
    pub(crate) async fn client_streaming<Q, A>(
        &self,
        permits: BreakerPermits,
        path: &'static str,
        messages: impl Stream<Item = Q> + Send + 'static,
        within: Duration,
    ) -> Result<A, CallError>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let mut grpc = self.grpc(PeerScope::AllTiers);
        let response = async {
            ready(&mut grpc).await?;
            let codec = ProstCodec::<Q, A>::default();
            grpc.client_streaming(Request::new(messages), PathAndQuery::from_static(path), codec)
                .await
        };
        permits.observe(within, response).await.map(tonic::Response::into_inner)
    }

    /// Makes a server-streaming call. Returns the first message and the rest of the stream.
    pub(crate) async fn server_streaming<Q, A>(
        &self,
        permits: BreakerPermits,
        scope: PeerScope,
        path: &'static str,
        message: Q,
        within: Duration,
    ) -> Result<(Option<A>, ResponseStream<A>), CallError>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let mut grpc = self.grpc(scope);
        let first = async {
            ready(&mut grpc).await?;
            let codec = ProstCodec::<Q, A>::default();
            let path = PathAndQuery::from_static(path);
            let opened = grpc.server_streaming(Request::new(message), path, codec).await?;
            let mut stream = opened.into_inner();
            let first = stream.message().await?;
            Ok((stream, first))
        };
        let (stream, first) = permits.observe(within, first).await?;
        Ok((first, ResponseStream { stream, permits }))
    }

    /// Opens a bidirectional stream that sends `messages` and accepts responses of up to
    /// `max_bytes`.
    pub(crate) async fn bidi_streaming<Q, A>(
        &self,
        permits: BreakerPermits,
        path: &'static str,
        messages: impl Stream<Item = Q> + Send + 'static,
        max_bytes: usize,
        within: Duration,
    ) -> Result<Streaming<A>, CallError>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let mut grpc = self.grpc(PeerScope::AllTiers).max_decoding_message_size(max_bytes);
        let opened = async {
            ready(&mut grpc).await?;
            let codec = ProstCodec::<Q, A>::default();
            grpc.streaming(Request::new(messages), PathAndQuery::from_static(path), codec).await
        };
        permits.observe(within, opened).await.map(tonic::Response::into_inner)
    }

    fn grpc(&self, scope: PeerScope) -> Grpc<PeerChannel> {
        Grpc::with_origin(self.channel.clone(), scope.origin())
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
    }
}

/// The remaining responses of a server-streaming call.
#[derive(Debug)]
pub(crate) struct ResponseStream<A> {
    stream: Streaming<A>,
    permits: BreakerPermits,
}

impl<A> ResponseStream<A> {
    /// Waits up to `within` for the next message. Returns `None` at the end of the stream.
    pub(crate) async fn next(&mut self, within: Duration) -> Result<Option<A>, CallError> {
        self.permits.observe(within, self.stream.message()).await
    }
}

async fn ready(grpc: &mut Grpc<PeerChannel>) -> Result<(), Status> {
    grpc.ready().await.map_err(|error| Status::from_error(Box::new(error)))
}

/// The breaker permits of one call.
#[derive(Debug)]
pub(crate) struct BreakerPermits {
    /// For the breaker that only connection failures open.
    connection: Permit,
    /// For the breaker that timeouts open too.
    node: Permit,
    /// `None` if the response does not depend on the bucket.
    bucket: Option<Permit>,
    waits_for: WaitsFor,
}

impl BreakerPermits {
    /// Awaits a response with a timeout and reports the result to the breakers.
    async fn observe<T>(
        &self,
        within: Duration,
        response: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, CallError> {
        let response = timeout(within, response).await;
        match response {
            Ok(Ok(response)) => {
                self.record_success();
                Ok(response)
            }
            // A status from the peer has no error source; a transport error has one.
            Ok(Err(status)) if status.source().is_none() => {
                self.record_success();
                Err(CallError::Refused(Box::new(status)))
            }
            Ok(Err(status)) => {
                self.connection.failed(Instant::now());
                self.node.failed(Instant::now());
                Err(CallError::ConnectionFailed(Box::new(status)))
            }
            Err(_) => {
                if self.waits_for != WaitsFor::ExternalServer {
                    self.bucket.as_ref().unwrap_or(&self.node).failed(Instant::now());
                }
                Err(CallError::TimedOut(within))
            }
        }
    }

    fn record_success(&self) {
        self.connection.answered();
        self.node.answered();
        if let Some(bucket) = &self.bucket {
            bucket.answered();
        }
    }
}
