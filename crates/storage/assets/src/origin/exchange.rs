//! One HTTP/1.1 request and its response on an established connection.

use std::{future::poll_fn, pin::Pin};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::Empty;
use hyper::{body::Body as _, body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{self, Instant},
};
use url::Url;

use super::{
    bounds::{Bounds, Pace},
    error::HopError,
};

/// Limits on the size and number of response headers.
const MAX_HEAD_BYTES: usize = 64 << 10;

const MAX_HEADERS: usize = 200;

const USER_AGENT: &str = concat!("buildbuildbuild/", env!("CARGO_PKG_VERSION"));

/// What an HTTP connection runs over.
pub(super) type Stream = Box<dyn Duplex>;

pub(super) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// The form of the request target.
pub(super) enum TargetForm {
    /// Path and query only.
    Origin,
    /// The full URL, for a proxy, with its optional credentials.
    Absolute(Option<HeaderValue>),
}

pub(super) async fn handshake(
    stream: Stream,
) -> Result<
    (http1::SendRequest<Empty<Bytes>>, http1::Connection<TokioIo<Stream>, Empty<Bytes>>),
    HopError,
> {
    let mut builder = http1::Builder::new();
    builder.max_headers(MAX_HEADERS).max_header_size(MAX_HEAD_BYTES);
    let connected = builder.handshake(TokioIo::new(stream)).await;
    connected.map_err(|source| HopError::Broken { what: "starting the HTTP connection", source })
}

pub(super) fn request(url: &Url, headers: HeaderMap, form: TargetForm) -> Request<Empty<Bytes>> {
    let mut request = Request::new(Empty::new());
    let target = match &form {
        TargetForm::Origin => &url[url::Position::BeforePath..url::Position::AfterQuery],
        TargetForm::Absolute(_) => &url[..url::Position::AfterQuery],
    };
    // A parsed URL should be a valid target. The fallback is `/`.
    *request.uri_mut() = target.parse().unwrap_or_default();
    *request.headers_mut() = headers;
    let headers = request.headers_mut();
    let authority = &url[url::Position::BeforeHost..url::Position::AfterPort];
    if let Ok(host) = HeaderValue::from_str(authority) {
        headers.insert(header::HOST, host);
    }
    headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    for (name, value) in [(header::USER_AGENT, USER_AGENT), (header::ACCEPT, "*/*")] {
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
    if let TargetForm::Absolute(Some(login)) = form {
        headers.insert(header::PROXY_AUTHORIZATION, login);
    }
    request
}

/// A hyper connection. It has no task and makes progress only within `drive`.
pub(crate) struct Connection(pub(super) Option<BoxFuture<'static, Result<(), hyper::Error>>>);

impl Connection {
    /// Awaits `work` while polling the connection. Connection errors surface in `work`.
    pub(super) async fn drive<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        poll_fn(|cx| {
            if let Some(connection) = &mut self.0
                && connection.as_mut().poll(cx).is_ready()
            {
                self.0 = None;
            }
            work.as_mut().poll(cx)
        })
        .await
    }
}

/// A response with a streaming body. Dropping it closes the connection.
pub(crate) struct Answer {
    pub(super) response: Response<Incoming>,
    pub(super) connection: Connection,
    pub(super) pace: Pace,
    pub(super) bounds: Bounds,
}

impl Answer {
    pub(crate) fn status(&self) -> StatusCode {
        self.response.status()
    }

    pub(crate) fn headers(&self) -> &HeaderMap {
        self.response.headers()
    }

    /// A header's value, if it is present and ASCII.
    pub(crate) fn header(&self, name: header::HeaderName) -> Option<&str> {
        self.response.headers().get(name)?.to_str().ok()
    }

    /// Shortens the body's stall timeout to the time left until `until`, so that a stalled origin
    /// cannot use up the whole request's time.
    pub(crate) fn hurry(&mut self, until: Instant) {
        let left = until.saturating_duration_since(Instant::now()).max(Bounds::SHORTEST_PACE);
        self.bounds.pace = self.bounds.pace.min(left);
    }

    /// The next chunk, or `None` at the end of the body. A truncated body is an error.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, HopError> {
        let Self { response, connection, pace, bounds } = self;
        let body = response.body_mut();
        let next = connection.drive(async {
            loop {
                let frame = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await;
                match frame.transpose()?.map(hyper::body::Frame::into_data) {
                    Some(Ok(data)) => return Ok(Some(data)),
                    Some(Err(_trailers)) => {}
                    None => return Ok(None),
                }
            }
        });
        let since = Instant::now();
        let Ok(next) = time::timeout(pace.left(bounds), next).await else {
            return Err(HopError::Slow("receiving more of the body", bounds.pace));
        };
        let next = next.map_err(|source| HopError::Broken { what: "reading", source })?;
        pace.record(since.elapsed(), next.as_ref().map_or(0, Bytes::len));
        Ok(next)
    }
}
