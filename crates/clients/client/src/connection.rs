//! The HTTP/2 connection to a node. Every client command uses it, for gRPC calls and for the node's
//! HTTP routes alike.

use std::{fmt, sync::Arc, time::Duration};

use bbb_outbound::Proxy;
use bytes::Bytes;
use http::{HeaderMap, Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use rustls::pki_types::ServerName;
use tonic::{
    Code, Status,
    metadata::MetadataMap,
    transport::{Channel, Endpoint},
};
use tower::ServiceExt as _;

use crate::{
    address::Address,
    dialer::{CONNECT_TIMEOUT, Dialer},
    hedge::hedged,
    retry::{
        ByteCounter, CallError, RetryPolicy, connect_error_in, connection_lost, error_from_status,
        is_retryable_status,
    },
    server::ServerArgs,
};

const MAX_TEXT_BYTES: usize = 128 << 20;
/// Pings find a connection to a node that is cut off or frozen, so that its calls can go to another
/// address. Their timeout is long, because a ping may queue behind an upload.
const PING_EVERY: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// An HTTP/2 connection, which opens when a call needs it, and the headers and retry policy of its
/// calls.
#[derive(Clone, Debug)]
pub struct Connection {
    /// Has no timeouts of its own, so use it only within [`Connection::retrying`].
    pub(crate) channel: Channel,
    pub(crate) headers: HeaderMap,
    pub(crate) traffic: ByteCounter,
    policy: RetryPolicy,
    /// Replaces `headers` in gRPC calls.
    pub(crate) credential: Option<Arc<dyn RenewedCredential>>,
}

/// A credential that is renewed while its calls go on, as an external worker's ticket is.
pub trait RenewedCredential: fmt::Debug + Send + Sync {
    /// The headers for the next attempt.
    fn headers(&self) -> HeaderMap;
}

impl ServerArgs {
    /// Checks that a node answers at this address, and accepts the credential.
    ///
    /// # Errors
    /// If it does not.
    pub async fn check(&self) -> anyhow::Result<()> {
        let connection = self.connect_with(RetryPolicy::BEST_EFFORT).await?;
        connection.get_text(crate::whoami::PATH).await.map(drop)
    }

    /// A connection with the user's credential.
    pub(crate) async fn connect(&self) -> anyhow::Result<Connection> {
        self.connect_with(RetryPolicy::DEFAULT).await
    }

    /// Like [`ServerArgs::connect`], with other limits for its calls.
    pub(crate) async fn connect_with(&self, policy: RetryPolicy) -> anyhow::Result<Connection> {
        Ok(Connection { headers: self.headers().await?, ..self.connect_anonymously(policy)? })
    }

    /// A connection without any header.
    pub(crate) fn connect_anonymously(&self, policy: RetryPolicy) -> anyhow::Result<Connection> {
        self.connect_tuned(policy, |endpoint| endpoint)
    }

    /// Like [`ServerArgs::connect_anonymously`]; `tune` changes the HTTP/2 settings.
    pub(crate) fn connect_tuned(
        &self,
        policy: RetryPolicy,
        tune: impl FnOnce(Endpoint) -> Endpoint,
    ) -> anyhow::Result<Connection> {
        let Address { host, port, is_tls } = self.address()?;
        let name = || ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
        let tls = if is_tls { Some((self.certificates().connector()?, name()?)) } else { None };
        let (url, source) = self.url_and_source();
        let scheme = if is_tls { "https" } else { "http" };
        let origin: Uri = format!("{scheme}://{host}:{port}").parse()?;
        let traffic = ByteCounter::default();
        let dialer = Dialer {
            server: format!("{url} ({source})"),
            uri: format!("http://{host}:{port}").parse()?,
            tls,
            proxy: Proxy::for_target(&origin)?,
            timeout: CONNECT_TIMEOUT.min(policy.max_wait),
            traffic: traffic.clone(),
            next_address: Arc::default(),
        };
        // The endpoint's scheme is `http` also with TLS, because the dialer does the handshake
        // instead of tonic.
        let endpoint = Endpoint::from(dialer.uri.clone()).origin(origin);
        let endpoint =
            tune(endpoint.http2_keep_alive_interval(PING_EVERY).keep_alive_timeout(PING_TIMEOUT));
        let connector = tower::service_fn(move |_| dialer.clone().dial());
        let channel = endpoint.connect_with_connector_lazy(connector);
        Ok(Connection { channel, headers: HeaderMap::new(), traffic, policy, credential: None })
    }

    /// The node's host, and its address as a browser writes it: `https://HOST:PORT`.
    pub(crate) fn host_and_origin(&self) -> anyhow::Result<(String, String)> {
        let Address { host, port, is_tls } = self.address()?;
        let origin = match (is_tls, port) {
            (true, 443) => format!("https://{host}"),
            (true, _) => format!("https://{host}:{port}"),
            (false, _) => format!("http://{host}:{port}"),
        };
        Ok((host, origin))
    }
}

impl Connection {
    /// Uses a channel that another part of the program has opened.
    pub(crate) fn over(channel: Channel, headers: HeaderMap) -> Self {
        let (traffic, policy) = (ByteCounter::default(), RetryPolicy::WORKER);
        Self { channel, headers, traffic, policy, credential: None }
    }

    /// The same connection with another retry policy.
    pub(crate) fn with_policy(&self, policy: RetryPolicy) -> Self {
        Self { policy, ..self.clone() }
    }

    /// Runs a call under the connection's retry policy.
    pub(crate) async fn retrying<T, F: Future<Output = anyhow::Result<T>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> anyhow::Result<T> {
        self.policy.retrying(&self.traffic, attempt).await
    }

    /// A gRPC request with the connection's headers.
    pub(crate) fn request<M>(&self, message: M) -> tonic::Request<M> {
        let mut request = tonic::Request::new(message);
        let headers =
            self.credential.as_ref().map_or_else(|| self.headers.clone(), |it| it.headers());
        *request.metadata_mut() = MetadataMap::from_headers(headers);
        request
    }

    /// Like [`Connection::retrying`], for a call that may run twice at once; see [`hedged`].
    pub(crate) async fn retrying_hedged<T, F: Future<Output = anyhow::Result<T>>>(
        &self,
        attempt: impl Fn(ByteCounter) -> F,
    ) -> anyhow::Result<T> {
        if !self.policy.hedges {
            return self.retrying(|| attempt(ByteCounter::default())).await;
        }
        self.retrying(|| hedged(&self.traffic, &attempt)).await
    }

    /// Classifies a gRPC status. An external worker retries more codes: its expired ticket gets
    /// renewed, and its server is known to be a node, so HTTP 400 and 404 (`Internal`,
    /// `Unimplemented`) come from a proxy.
    pub(crate) fn error(&self, status: Status) -> anyhow::Error {
        match status.code() {
            Code::Unauthenticated | Code::Internal | Code::Unimplemented
                if self.credential.is_some() =>
            {
                CallError::Unavailable(status.message().to_owned()).into()
            }
            _ => error_from_status(status),
        }
    }

    /// The channel, without timeouts or retries, for a long-lived stream that detects failures by
    /// its own heartbeats.
    pub fn into_channel(self) -> Channel {
        self.channel
    }

    /// Fetches a text page. If the node refuses, its answer is the error.
    pub(crate) async fn get_text(&self, path: &str) -> anyhow::Result<String> {
        self.text(Method::GET, path).await
    }

    /// Like [`Connection::get_text`], with any method.
    pub(crate) async fn text(&self, method: Method, path: &str) -> anyhow::Result<String> {
        self.send(method, path, String::new()).await
    }

    /// Like [`Connection::text`], with a body.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        body: String,
    ) -> anyhow::Result<String> {
        let (status, text) = self.exchange(method, path, body).await?;
        if !status.is_success() {
            let json: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
            let error = json["error"].as_str().unwrap_or(text.trim());
            let detail = json["detail"].as_str().map(|it| format!(". {it}")).unwrap_or_default();
            anyhow::bail!("{error}{detail} ({status})");
        }
        Ok(text)
    }

    /// Fetches a text page, and leaves its status to the caller.
    pub(crate) async fn get(&self, path: &str) -> anyhow::Result<(StatusCode, String)> {
        self.exchange(Method::GET, path, String::new()).await
    }

    /// Sends a request, and leaves the status of the last attempt to the caller.
    ///
    /// A PUT or DELETE may have been carried out although its response is lost. So it is repeated
    /// only if it was not sent, or if the response is 429 or 503. The POSTs of the client commands
    /// can be repeated without harm.
    pub(crate) async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: impl Into<Bytes>,
    ) -> anyhow::Result<(StatusCode, String)> {
        let body: Bytes = body.into();
        let is_change = matches!(method, Method::PUT | Method::DELETE);
        let attempt = || self.attempt(method.clone(), path, Full::new(body.clone()), !is_change);
        match self.retrying(attempt).await.map_err(anyhow::Error::downcast) {
            Ok(response) => Ok(response),
            Err(Ok(CallError::Busy(status, text))) => Ok((status, text)),
            Err(Ok(failure)) => Err(failure.into()),
            Err(Err(error)) => Err(error),
        }
    }

    /// Sends any body once, within [`Connection::retrying`]. A response that asks for a retry is an
    /// error.
    pub(crate) async fn attempt(
        &self,
        method: Method,
        path: &str,
        body: impl http_body::Body<Data = Bytes, Error: Into<tower::BoxError>> + Send + 'static,
        is_repeatable: bool,
    ) -> anyhow::Result<(StatusCode, String)> {
        let lost = |error: &(dyn std::error::Error + 'static)| {
            connect_error_in(error).unwrap_or_else(|| {
                let error = connection_lost(error);
                if is_repeatable {
                    error
                } else {
                    anyhow::anyhow!("{error}; the change may have been made")
                }
            })
        };
        let mut request =
            Request::builder().method(method).uri(path).body(tonic::body::Body::new(body))?;
        request.headers_mut().clone_from(&self.headers);
        let response = self.channel.clone().oneshot(request).await.map_err(|it| lost(&it))?;
        let status = response.status();
        let body = match Limited::new(response.into_body(), MAX_TEXT_BYTES).collect().await {
            Ok(body) => body.to_bytes(),
            Err(error) if error.is::<LengthLimitError>() => anyhow::bail!("the answer is too long"),
            Err(error) => return Err(lost(&*error)),
        };
        let text = String::from_utf8_lossy(&body).into_owned();
        if matches!(status.as_u16(), 429 | 503) || (is_repeatable && is_retryable_status(status)) {
            return Err(CallError::Busy(status, text).into());
        }
        Ok((status, text))
    }
}
