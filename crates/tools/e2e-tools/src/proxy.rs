//! A fault-injecting proxy between a node and an S3 server.
//!
//! A second port controls it at run time:
//!
//! - `POST /faults?latency_ms=100&error=5` replaces the active faults; `POST /faults` clears them.
//!   `error`, `slow_down`, `reset_before`, `lost_response`, `truncate` and `corrupt` are
//!   percentages of requests, and `only=put,part` limits them to those kinds. `outage=true` resets
//!   all connections, `full=507` rejects writes, and `for_s=60` clears the faults after that time.
//! - `GET /faults` shows the active faults.
//! - `GET /counts` returns `name value` lines: requests by kind, responses by status, faults and
//!   bytes in each direction. `DELETE /counts` also resets them. Requests for recorded data count
//!   as `insight` instead of their kind, those for the bucket's metadata and state, the tokens and
//!   the inventory as `meta`, and those for pages of its index as `index`. `status_2xx_packs` and
//!   `bytes_down_packs` count the reads that found a pack, and their length. Nodes also ask for
//!   packs that do not exist yet.
//!
//! Other requests are forwarded with their original Host header, which signatures cover. Faults are
//! seeded, but with parallel requests a seed does not reproduce which request fails.

mod body;
mod faults;
mod operation;
mod socket;
mod state;

use std::{
    convert::Infallible,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, atomic::AtomicBool, atomic::Ordering},
};

use anyhow::Context as _;
use bbb_lifecycle::TaskGroup;
use bytes::Bytes;
use http::{
    HeaderValue, Method, Request, Response, StatusCode, Uri, Version, header, uri::Authority,
};
use http_body_util::{BodyExt as _, Either, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::{TokioExecutor, TokioIo},
};
use tokio::{net::TcpListener, time};

pub use faults::{Faults, RandomFault, Treatment};
pub use operation::S3Operation;

use body::{ConnectionCut, Damage, ProxiedBody};
use socket::ResettableSocket;
use state::ProxyState;

type ProxyResponse = Response<Either<ProxiedBody, Full<Bytes>>>;

/// A running proxy.
#[derive(Debug)]
pub struct Proxy {
    /// The S3 endpoint.
    pub address: SocketAddr,
    /// The control endpoint.
    pub control: SocketAddr,
}

impl Proxy {
    /// Starts a proxy for `upstream` on two loopback ports (0 picks a free one), owned by `tasks`.
    ///
    /// # Errors
    /// If a port cannot be bound.
    pub async fn start(
        upstream: Authority,
        port: u16,
        control_port: u16,
        seed: u64,
        tasks: &TaskGroup,
    ) -> anyhow::Result<Self> {
        let listen = async |port| {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
            listener.with_context(|| format!("cannot listen on port {port}"))
        };
        let s3 = listen(port).await?;
        let control = listen(control_port).await?;
        let started = Self { address: s3.local_addr()?, control: control.local_addr()? };
        let state = Arc::new(ProxyState::new(seed));
        let client = Client::builder(TokioExecutor::new()).build_http();
        let forwarder = Arc::new(Forwarder { upstream, client, state: Arc::clone(&state) });
        tasks.spawn(
            "s3",
            accept(s3, tasks.clone(), move |socket, tasks| {
                tasks.spawn("s3 connection", Arc::clone(&forwarder).serve(socket));
            }),
        );
        tasks.spawn(
            "control",
            accept(control, tasks.clone(), move |socket, tasks| {
                tasks.spawn("control connection", serve_control(Arc::clone(&state), socket));
            }),
        );
        Ok(started)
    }
}

/// Accepts connections until the group stops.
async fn accept(
    listener: TcpListener,
    tasks: TaskGroup,
    serve: impl Fn(ResettableSocket, &TaskGroup),
) {
    let stop = tasks.stop();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = stop.requested() => return,
        };
        // Ignore connections that broke before they were accepted.
        if let Ok((stream, _)) = accepted {
            serve(ResettableSocket::from(stream), &tasks);
        }
    }
}

/// The count's name for a request that nodes make for their own upkeep, and not for a blob or
/// result.
fn background_name(uri: &Uri) -> Option<&'static str> {
    // A listing has its prefix in the query, percent-encoded.
    let uri = uri.to_string().replace("%2F", "/");
    let folders = [
        ("insight/v1/", "insight"),
        ("v1/meta/", "meta"),
        ("access/v1/", "meta"),
        ("tools/v1/", "meta"),
        ("v2/changed", "meta"),
        ("v2/state", "meta"),
        ("v2/index", "index"),
    ];
    folders.into_iter().find_map(|(folder, name)| uri.contains(folder).then_some(name))
}

/// Forwards requests to the S3 server and applies faults.
#[derive(Debug)]
struct Forwarder {
    upstream: Authority,
    client: Client<HttpConnector, ProxiedBody>,
    state: Arc<ProxyState>,
}

impl Forwarder {
    async fn serve(self: Arc<Self>, socket: ResettableSocket) {
        let reset = socket.reset_switch();
        if self.state.outage() {
            reset.store(true, Ordering::Relaxed);
            return;
        }
        let service = service_fn(|request| self.handle(request, &reset));
        // Connection errors are expected: the proxy causes them.
        let _ended = http1::Builder::new().serve_connection(TokioIo::new(socket), service).await;
    }

    async fn handle(
        &self,
        request: Request<Incoming>,
        reset: &AtomicBool,
    ) -> Result<ProxyResponse, ConnectionCut> {
        let kind = S3Operation::of(request.method(), request.uri(), request.headers());
        self.state.count(background_name(request.uri()).unwrap_or(kind.name()), 1);
        let reads_pack = kind == S3Operation::Get && request.uri().path().contains("/v2/packs/");
        let latency = self.state.faults().latency;
        if !latency.is_zero() {
            self.state.count("fault_latency", 1);
            time::sleep(latency).await;
        }
        let treatment = self.state.treatment(kind);
        if let Some(name) = treatment.name() {
            self.state.count(counted_fault(name), 1);
        }
        let response = match treatment {
            Treatment::Outage | Treatment::Inject(RandomFault::ResetBefore) => Err(ConnectionCut),
            Treatment::Full(status) => Ok(s3_error(status, "QuotaExceeded")),
            Treatment::Inject(RandomFault::Error) => Ok(s3_error(500, "InternalError")),
            Treatment::Inject(RandomFault::SlowDown) => Ok(s3_error(503, "SlowDown")),
            Treatment::Inject(RandomFault::LostResponse) => {
                let _lost = self.forward(request).await?.into_body().collect().await;
                Err(ConnectionCut)
            }
            Treatment::Inject(fault @ (RandomFault::Truncate | RandomFault::Corrupt)) => {
                let response = self.forward(request).await?;
                Ok(self.damaged(response, fault))
            }
            Treatment::Pass => {
                self.forward(request).await.map(|response| response.map(Either::Left))
            }
        };
        match &response {
            Ok(response) => {
                self.state.count(counted_status(response.status()), 1);
                if reads_pack && response.status().is_success() {
                    self.state.count("status_2xx_packs", 1);
                    self.state.count("bytes_down_packs", content_length(response).unwrap_or(0));
                }
            }
            Err(ConnectionCut) => reset.store(true, Ordering::Relaxed),
        }
        response
    }

    async fn forward(
        &self,
        request: Request<Incoming>,
    ) -> Result<Response<ProxiedBody>, ConnectionCut> {
        let (mut parts, body) = request.into_parts();
        let uri = Uri::builder()
            .scheme("http")
            .authority(self.upstream.clone())
            .path_and_query(parts.uri.path_and_query().map_or("/", |path| path.as_str()));
        parts.uri = uri.build().map_err(|_| ConnectionCut)?;
        parts.version = Version::HTTP_11;
        parts.headers.remove(header::CONNECTION);
        let body = ProxiedBody::new(body, "bytes_up", Arc::clone(&self.state));
        let response = self.client.request(Request::from_parts(parts, body)).await;
        let (mut parts, body) = response.map_err(|_| ConnectionCut)?.into_parts();
        parts.headers.remove(header::CONNECTION);
        let body = ProxiedBody::new(body, "bytes_down", Arc::clone(&self.state));
        Ok(Response::from_parts(parts, body))
    }

    /// Truncates or corrupts the body of a successful response.
    fn damaged(&self, response: Response<ProxiedBody>, how: RandomFault) -> ProxyResponse {
        let damage = match (how, content_length(&response)) {
            _ if !response.status().is_success() => None,
            (_, None | Some(0)) => None,
            (RandomFault::Truncate, Some(length)) => Some(Damage::CutAt(length / 2)),
            (_, Some(length)) => Some(Damage::FlipAt(self.state.random_below(length))),
        };
        response.map(|body| Either::Left(body.damaged(damage)))
    }
}

fn content_length<B>(response: &Response<B>) -> Option<u64> {
    response.headers().get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// The name under which a fault is counted.
fn counted_fault(name: &'static str) -> &'static str {
    match name {
        "error" => "fault_error",
        "slow_down" => "fault_slow_down",
        "reset_before" => "fault_reset_before",
        "lost_response" => "fault_lost_response",
        "truncate" => "fault_truncate",
        "corrupt" => "fault_corrupt",
        "full" => "fault_full",
        _ => "fault_outage",
    }
}

const fn counted_status(status: StatusCode) -> &'static str {
    match status.as_u16() {
        200..300 => "status_2xx",
        300..400 => "status_3xx",
        404 => "status_404",
        400..500 => "status_4xx",
        _ => "status_5xx",
    }
}

/// An error response in S3's XML format.
fn s3_error(status: u16, code: &str) -> ProxyResponse {
    let text = format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<Error><Code>{code}</Code><Message>on purpose</Message></Error>"
    );
    let mut response = plain(status, text);
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    response.map(Either::Right)
}

fn plain(status: u16, text: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() =
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response
}

async fn serve_control(state: Arc<ProxyState>, socket: ResettableSocket) {
    let service = service_fn(async |request: Request<Incoming>| {
        Ok::<_, Infallible>(control(&state, &request))
    });
    let _ended = http1::Builder::new().serve_connection(TokioIo::new(socket), service).await;
}

fn control(state: &ProxyState, request: &Request<Incoming>) -> Response<Full<Bytes>> {
    match (request.method(), request.uri().path()) {
        (&Method::POST, "/faults") => match Faults::parse(request.uri()) {
            Ok(faults) => {
                let text = format!("{faults}\n");
                state.set_faults(faults);
                plain(200, text)
            }
            Err(error) => plain(400, error + "\n"),
        },
        (&Method::GET, "/faults") => plain(200, format!("{}\n", state.faults())),
        (&Method::GET, "/counts") => plain(200, state.counts()),
        (&Method::DELETE, "/counts") => {
            let counts = state.counts();
            state.reset_counts();
            plain(200, counts)
        }
        _ => plain(404, "there are POST and GET /faults, GET and DELETE /counts\n".to_owned()),
    }
}

#[cfg(test)]
mod tests;
