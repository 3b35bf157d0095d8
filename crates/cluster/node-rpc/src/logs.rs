//! Lets the gRPC services of any node read and write live logs. Requests are forwarded to the host
//! node that the log's name identifies.
//!
//! If the host is unreachable or no longer knows the log, reads fall back to the finished logs and
//! the host's journal. A journal's content is final only once the host has left the cluster.
//! `LogError::Truncated` means that a log was interrupted and the rest of it is lost.

use std::{sync::Arc, time::Duration};

use bbb_digest::InstanceName;
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::Stop;
use bbb_logs::{LocalLogs, LogBytes, LogError, LogPiece, LogWriteStatus, Logs};
use bbb_membership::{ClusterView, MemberId};
use bbb_reapi::{
    LogHost, LogResource, LogWriteResource,
    proto::bytestream::{
        QueryWriteStatusRequest, QueryWriteStatusResponse, ReadRequest, WriteRequest, WriteResponse,
    },
};
use bbb_store::Error;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream, stream::FuturesUnordered};
use tokio::sync::watch;
use tonic::Code;

use crate::{
    CallError, Connections, Peer,
    call::{PeerScope, ResponseStream, WaitsFor},
    tier::{READ, ReadChunk},
};

const WRITE: &str = "/google.bytestream.ByteStream/Write";
const QUERY: &str = "/google.bytestream.ByteStream/QueryWriteStatus";

/// Timeout for an append or a status query. It is long because the last append stores the whole
/// log.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// The logs of a cluster.
pub struct SharedLogs {
    local: Arc<LocalLogs>,
    view: watch::Receiver<Arc<ClusterView>>,
    connections: Arc<Connections>,
}

impl SharedLogs {
    /// The logs of this node, and those of the others in the view.
    pub fn new(
        local: Arc<LocalLogs>,
        view: watch::Receiver<Arc<ClusterView>>,
        connections: Arc<Connections>,
    ) -> Self {
        Self { local, view, connections }
    }

    /// The member that hosts a live log, or `None` if that is this node or is not in the view.
    fn host(&self, host: LogHost) -> Option<MemberId> {
        if host == self.local.host() { None } else { member(&self.view.borrow(), host) }
    }

    fn stored(&self, log: &LogResource) -> StoredLog {
        StoredLog { local: Arc::clone(&self.local), view: self.view.clone(), log: log.clone() }
    }

    async fn read_from_host(
        &self,
        peer: &Peer,
        log: &LogResource,
        offset: u64,
    ) -> Result<LogBytes, CallError> {
        let permits = peer.acquire_permits(WaitsFor::Node)?;
        let request = ReadRequest {
            resource_name: log.to_string(),
            read_offset: i64::try_from(offset).unwrap_or(i64::MAX),
            read_limit: 0,
        };
        let within = self.connections.timeouts().owner_first_byte;
        let (first, incoming) =
            peer.server_streaming(permits, PeerScope::AllTiers, READ, request, within).await?;
        let stored = self.stored(log);
        let leaving = self.local.leaving();
        let idle = self.connections.timeouts().idle;
        Ok(RemoteLog { stored, offset, incoming, idle, leaving, rest: None }.stream(first))
    }

    /// Asks all members for a log, and returns `None` if none serves it. This is for external
    /// workers: their live logs are on the member that they have dialled, which the log's name does
    /// not identify.
    async fn read_from_any(&self, log: &LogResource, offset: u64) -> Option<LogBytes> {
        let view = Arc::clone(&self.view.borrow());
        let peers: Vec<_> = view.others().map(|member| self.connections.to(&member.id)).collect();
        let mut reads: FuturesUnordered<_> =
            peers.iter().map(|peer| self.read_from_host(peer, log, offset)).collect();
        loop {
            if let Ok(bytes) = reads.next().await? {
                return Some(bytes);
            }
        }
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Logs for SharedLogs {
    async fn read(&self, log: &LogResource, offset: u64) -> Result<LogBytes, LogError> {
        let Some(host) = self.host(log.id.host) else {
            return match self.local.read(log, offset).await {
                Err(LogError::Unknown) if log.id.host != self.local.host() => {
                    self.read_from_any(log, offset).await.ok_or(LogError::Unknown)
                }
                read => read,
            };
        };
        match self.read_from_host(&self.connections.to(&host), log, offset).await {
            Ok(bytes) => Ok(bytes),
            Err(CallError::Refused(status)) if status.code() == Code::OutOfRange => {
                // The length appears only in the status message, which is not parsed, so 0 stands
                // in for it.
                Err(LogError::OutOfRange { offset, len: 0 })
            }
            Err(CallError::Refused(status)) if status.code() == Code::DataLoss => {
                Err(LogError::Truncated)
            }
            Err(error) => match self.stored(log).read(offset).await {
                Err(LogError::Unknown) if !is_unknown(&error) => Err(unreachable(error)),
                read => read,
            },
        }
    }

    async fn create(&self, instance: &InstanceName) -> Result<LogWriteResource, LogError> {
        self.local.create(instance).await
    }

    async fn append(
        &self,
        log: &LogWriteResource,
        piece: LogPiece,
    ) -> Result<LogWriteStatus, LogError> {
        let Some(host) = self.host(log.log.id.host) else {
            return self.local.append(log, piece).await;
        };
        let peer = self.connections.to(&host);
        let has_ended = piece.is_last;
        let request = WriteRequest {
            resource_name: log.to_string(),
            write_offset: i64::try_from(piece.offset).unwrap_or(i64::MAX),
            finish_write: has_ended,
            data: piece.data.into(),
        };
        match write(&peer, request).await {
            Ok(WriteResponse { committed_size: committed }) => Ok(LogWriteStatus {
                committed: u64::try_from(committed).unwrap_or_default(),
                has_ended,
            }),
            Err(CallError::Refused(status)) => Err(match status.code() {
                Code::NotFound => LogError::Unknown,
                Code::FailedPrecondition => LogError::Ended,
                Code::ResourceExhausted => LogError::Full(status.message().to_owned()),
                Code::InvalidArgument => {
                    LogError::WrongOffset { committed: self.write_status(log).await?.committed }
                }
                _ => unreachable(CallError::Refused(status)),
            }),
            Err(error) => Err(unreachable(error)),
        }
    }

    async fn write_status(&self, log: &LogWriteResource) -> Result<LogWriteStatus, LogError> {
        let Some(host) = self.host(log.log.id.host) else {
            return self.local.write_status(log).await;
        };
        let request = QueryWriteStatusRequest { resource_name: log.to_string() };
        match self.connections.call(&host, WaitsFor::Node, QUERY, request, WRITE_TIMEOUT).await {
            Ok(QueryWriteStatusResponse { committed_size, complete }) => Ok(LogWriteStatus {
                committed: u64::try_from(committed_size).unwrap_or_default(),
                has_ended: complete,
            }),
            Err(error) if is_unknown(&error) => Err(LogError::Unknown),
            Err(error) => Err(unreachable(error)),
        }
    }
}

/// A `Write` with one message is a unary call on the wire. As such, its timeout also covers the
/// body of the response.
async fn write(peer: &Peer, request: WriteRequest) -> Result<WriteResponse, CallError> {
    peer.call(peer.acquire_permits(WaitsFor::Node)?, WRITE, request, WRITE_TIMEOUT).await
}

fn is_unknown(error: &CallError) -> bool {
    matches!(error, CallError::Refused(status) if status.code() == Code::NotFound)
}

fn unreachable(error: CallError) -> LogError {
    Error::unavailable("reading a log from its node", std::io::Error::other(error)).into()
}

/// The member that has the logs of a host.
fn member(view: &ClusterView, host: LogHost) -> Option<MemberId> {
    let found = view.others().find(|member| LogHost::of_node(&member.id.name) == host);
    found.map(|member| member.id.clone())
}

/// Reads the stored part of a log without its host.
struct StoredLog {
    local: Arc<LocalLogs>,
    view: watch::Receiver<Arc<ClusterView>>,
    log: LogResource,
}

impl StoredLog {
    /// An incomplete log ends with "unavailable" instead of `LogError::Truncated` while its host is
    /// a member, because it may still grow.
    async fn read(&self, offset: u64) -> Result<LogBytes, LogError> {
        let stored = self.local.read_stored(&self.log, offset).await?;
        let view = self.view.clone();
        let host = self.log.id.host;
        let unavailable_if_host_lives = move |error| match error {
            LogError::Truncated if member(&view.borrow(), host).is_some() => {
                let silent = std::io::Error::other("the node does not answer");
                Error::unavailable("reading a log from its node", silent).into()
            }
            other => other,
        };
        Ok(stored.map_err(unavailable_if_host_lives).boxed())
    }
}

/// A log that is being streamed from its host.
struct RemoteLog {
    stored: StoredLog,
    offset: u64,
    incoming: ResponseStream<ReadChunk>,
    idle: Duration,
    /// Fires when this node starts to shut down.
    leaving: Stop,
    /// The fallback stream, once the host has failed.
    rest: Option<LogBytes>,
}

impl RemoteLog {
    fn stream(mut self, first: Option<ReadChunk>) -> LogBytes {
        let first = first.map(|piece| piece.data).unwrap_or_default();
        self.offset += first.len() as u64;
        let rest = stream::try_unfold(self, |mut remote| async move {
            Ok(remote.next().await?.map(|piece| (piece, remote)))
        });
        stream::once(async { Ok(first) }).chain(rest).boxed()
    }

    async fn next(&mut self) -> Result<Option<Bytes>, LogError> {
        loop {
            if let Some(rest) = &mut self.rest {
                return rest.try_next().await;
            }
            let incoming = self.incoming.next(self.idle);
            let Some(incoming) = self.leaving.until_requested(incoming).await else {
                return Err(LogError::ShuttingDown);
            };
            match incoming {
                Ok(Some(ReadChunk { data })) => {
                    self.offset += data.len() as u64;
                    // Empty chunks are heartbeats.
                    if !data.is_empty() {
                        return Ok(Some(data));
                    }
                }
                Ok(None) => return Ok(None),
                Err(CallError::Refused(status)) if status.code() == Code::DataLoss => {
                    return Err(LogError::Truncated);
                }
                Err(error) => {
                    tracing::debug!(log = %self.stored.log, %error, "Log stream from its host was interrupted; reading the stored part");
                    self.rest = Some(match self.stored.read(self.offset).await {
                        Err(LogError::Unknown) => return Err(LogError::Truncated),
                        read => read?,
                    });
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::{convert::Infallible, io};

    use hyper::{server::conn::http2, service::service_fn};
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tonic::{Response, Status, server::Grpc, transport::Endpoint};
    use tonic_prost::ProstCodec;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_append_times_out_if_the_host_stalls_after_the_headers() {
        let (ours, theirs) = tokio::io::duplex(1 << 16);
        let stalling = service_fn(|request| async {
            let never = tower::service_fn(|_| async {
                Ok::<_, Status>(Response::new(stream::pending::<Result<WriteResponse, Status>>()))
            });
            let mut grpc = Grpc::new(ProstCodec::<WriteResponse, WriteRequest>::default());
            Ok::<_, Infallible>(grpc.streaming(never, request).await)
        });
        let host = http2::Builder::new(TokioExecutor::new());
        let mut ours = Some(TokioIo::new(ours));
        let connector = tower::service_fn(move |_| {
            std::future::ready(ours.take().ok_or(io::Error::from(io::ErrorKind::NotConnected)))
        });
        let channel = Endpoint::from_static("http://node").connect_with_connector_lazy(connector);
        let address = ([127, 0, 0, 1], 0).into();
        let id = MemberId { name: "host".into(), generation: 1, gossip: address, port: address };
        let channel = tower::ServiceExt::map_err(channel, io::Error::other);
        let channel = crate::PeerChannel::new(channel);
        let [connection, node, bucket] = Default::default();
        let peer = Peer { id, channel, connection, node, bucket };
        let append = tokio::time::timeout(2 * WRITE_TIMEOUT, write(&peer, WriteRequest::default()));
        tokio::select! {
            ended = host.serve_connection(TokioIo::new(theirs), stalling) => panic!("{ended:?}"),
            answer = append => assert_matches!(answer, Ok(Err(CallError::TimedOut(_)))),
        }
    }
}
