//! A minimal gRPC client on `hyper`, so that the load generator takes little CPU from the server.
//!
//! It spreads calls round-robin over several HTTP/2 connections with large windows, reopens broken
//! ones, and passes bodies through without copying. It is independent of any service.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use bbb_sync::lock;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Uri, Version, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::{TlsConnector, rustls::pki_types::ServerName};
use tonic::Code;

use crate::failure::Failure;
use crate::wire::{MessageBuffer, RequestBody};

/// Flow-control window of a stream: what a server may send ahead of the reader.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Flow-control window of a connection.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// How much a stream may buffer on its way to the socket.
const SEND_BUFFER_BYTES: usize = 1 << 20;

/// How to connect.
#[derive(Clone)]
pub(crate) struct ConnectionSettings {
    /// HTTP/2 connections per server.
    pub(crate) connections: usize,
    /// The largest accepted HTTP/2 frame.
    pub(crate) frame_bytes: u32,
    /// Headers that every call carries.
    pub(crate) headers: HeaderMap,
    /// With `None`, connections are in plain text.
    pub(crate) tls: Option<TlsConnector>,
}

/// Connections to one server.
pub(crate) struct Client {
    authority: String,
    settings: ConnectionSettings,
    connections: Vec<Mutex<SendRequest<RequestBody>>>,
    next: AtomicUsize,
    /// The tasks that drive the connections, aborted on drop.
    drivers: Mutex<JoinSet<()>>,
}

impl Client {
    /// Connects to `authority` (`HOST:PORT`).
    ///
    /// # Errors
    /// [`Failure::Connection`] when the address cannot be resolved, refuses or does not speak
    /// HTTP/2.
    pub(crate) async fn connect(
        authority: &str,
        settings: ConnectionSettings,
    ) -> Result<Self, Failure> {
        let mut drivers = JoinSet::new();
        let mut connections = Vec::new();
        for _ in 0..settings.connections {
            connections.push(Mutex::new(open(authority, &settings, &mut drivers).await?));
        }
        Ok(Self {
            authority: authority.to_owned(),
            settings,
            connections,
            next: AtomicUsize::new(0),
            drivers: Mutex::new(drivers),
        })
    }

    /// Makes a unary call.
    ///
    /// # Errors
    /// Any [`Failure`] except `Timeout`.
    pub(crate) async fn unary<M: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<M, Failure> {
        decode(self.call(path, RequestBody::message(request)?).await?.only_message().await?)
    }

    /// Sends a request body and returns the response body.
    ///
    /// # Errors
    /// [`Failure::Connection`], or [`Failure::Status`] for a trailers-only error.
    pub(crate) async fn call(
        &self,
        path: &'static str,
        body: RequestBody,
    ) -> Result<ResponseBody, Failure> {
        let uri = Uri::builder()
            .scheme(if self.settings.tls.is_some() { "https" } else { "http" })
            .authority(self.authority.as_str())
            .path_and_query(path)
            .build()
            .map_err(|error| Failure::connection(&error))?;
        let mut request = Request::new(body);
        *request.method_mut() = http::Method::POST;
        *request.uri_mut() = uri;
        *request.version_mut() = Version::HTTP_2;
        *request.headers_mut() = self.settings.headers.clone();
        let headers = request.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(header::TE, HeaderValue::from_static("trailers"));

        let response = self
            .connection()
            .await?
            .send_request(request)
            .await
            .map_err(|error| Failure::connection(&error))?;
        if response.headers().contains_key("grpc-status") {
            check_status(response.headers())?;
        } else if response.status() != http::StatusCode::OK {
            return Err(Failure::bad_response(format!("HTTP status {}", response.status())));
        }
        Ok(ResponseBody { body: response.into_body(), messages: MessageBuffer::default() })
    }

    /// The next connection in round-robin order, reopened if it is closed.
    async fn connection(&self) -> Result<SendRequest<RequestBody>, Failure> {
        let connection =
            &self.connections[self.next.fetch_add(1, Ordering::Relaxed) % self.connections.len()];
        let current = lock(connection).clone();
        if !current.is_closed() {
            return Ok(current);
        }
        let mut fresh_drivers = JoinSet::new();
        let fresh = open(&self.authority, &self.settings, &mut fresh_drivers).await?;
        *lock(connection) = fresh.clone();
        self.adopt(fresh_drivers);
        Ok(fresh)
    }

    /// Takes ownership of a new connection's driver and reaps finished drivers.
    fn adopt(&self, mut fresh: JoinSet<()>) {
        let mut drivers = lock(&self.drivers);
        while drivers.try_join_next().is_some() {}
        drivers.spawn(async move { while fresh.join_next().await.is_some() {} });
    }
}

async fn open(
    authority: &str,
    settings: &ConnectionSettings,
    drivers: &mut JoinSet<()>,
) -> Result<SendRequest<RequestBody>, Failure> {
    let stream =
        TcpStream::connect(authority).await.map_err(|error| Failure::connection(&error))?;
    stream.set_nodelay(true).map_err(|error| Failure::connection(&error))?;
    let Some(tls) = &settings.tls else { return handshake(stream, settings, drivers).await };
    let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host);
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
    let name = name.map_err(|error| Failure::connection(&error))?;
    let stream = tls.connect(name, stream).await.map_err(|error| Failure::connection(&error))?;
    handshake(stream, settings, drivers).await
}

async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    settings: &ConnectionSettings,
    drivers: &mut JoinSet<()>,
) -> Result<SendRequest<RequestBody>, Failure> {
    let (sender, connection) = Builder::new(TokioExecutor::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(settings.frame_bytes)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .handshake(TokioIo::new(stream))
        .await
        .map_err(|error| Failure::connection(&error))?;
    // Connection errors surface in the calls.
    drivers.spawn(async move { drop(connection.await) });
    Ok(sender)
}

#[derive(Debug)]
pub(crate) struct ResponseBody {
    body: Incoming,
    messages: MessageBuffer,
}

impl ResponseBody {
    /// The next piece of the body; `None` at its end, when the status that followed is OK.
    ///
    /// # Errors
    /// [`Failure::Status`] when the call failed, [`Failure::Connection`] when it broke.
    pub(crate) async fn piece(&mut self) -> Result<Option<Bytes>, Failure> {
        while let Some(frame) = self.body.frame().await {
            let frame = frame.map_err(|error| Failure::connection(&error))?;
            match frame.into_data() {
                Ok(data) => return Ok(Some(data)),
                Err(frame) => {
                    if let Some(trailers) = frame.trailers_ref() {
                        check_status(trailers)?;
                        return Ok(None);
                    }
                }
            }
        }
        Err(Failure::Connection("the response ended without a status".to_owned()))
    }

    /// The next message, or `None` at the end of the stream.
    ///
    /// # Errors
    /// As [`ResponseBody::piece`], and [`Failure::BadResponse`] for bad framing.
    pub(crate) async fn message(&mut self) -> Result<Option<Bytes>, Failure> {
        loop {
            if let Some(message) = self.messages.pop()? {
                return Ok(Some(message));
            }
            match self.piece().await? {
                Some(piece) => self.messages.push(&piece),
                None if self.messages.is_empty() => return Ok(None),
                None => return Err(Failure::bad_response("the response ended within a message")),
            }
        }
    }

    /// The one message of the answer.
    ///
    /// # Errors
    /// As [`ResponseBody::message`], and [`Failure::BadResponse`] when there is not exactly one.
    pub(crate) async fn only_message(mut self) -> Result<Bytes, Failure> {
        let first = self.message().await?;
        let message = first.ok_or_else(|| Failure::bad_response("the response has no message"))?;
        match self.message().await? {
            None => Ok(message),
            Some(_) => Err(Failure::bad_response("the unary response has several messages")),
        }
    }
}

/// Decodes a message.
///
/// # Errors
/// [`Failure::BadResponse`] when it is malformed.
pub(crate) fn decode<M: Message + Default>(message: Bytes) -> Result<M, Failure> {
    M::decode(message).map_err(|error| Failure::bad_response(error.to_string()))
}

/// Turns a status other than OK into an error.
fn check_status(headers: &HeaderMap) -> Result<(), Failure> {
    let Some(status) = headers.get("grpc-status") else {
        return Err(Failure::bad_response("trailers without a status"));
    };
    match Code::from_bytes(status.as_bytes()) {
        Code::Ok => Ok(()),
        code => {
            let message = headers.get("grpc-message").map_or(&b""[..], HeaderValue::as_bytes);
            Err(Failure::Status { code, message: percent_decoded(message) })
        }
    }
}

/// Decodes `%XX` escapes, leaving malformed ones unchanged.
fn percent_decoded(text: &[u8]) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let [first, tail @ ..] = rest {
        let escaped = tail
            .first_chunk::<2>()
            .filter(|_| *first == b'%')
            .and_then(|digits| std::str::from_utf8(digits).ok())
            .and_then(|digits| u8::from_str_radix(digits, 16).ok());
        bytes.push(escaped.unwrap_or(*first));
        rest = if escaped.is_some() { &tail[2..] } else { tail };
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_statuses_are_decoded() {
        assert_eq!(percent_decoded(b"a%20b%C3%A9"), "a bé");
        assert_eq!(percent_decoded(b"100% %zz %2"), "100% %zz %2");
    }

    #[test]
    fn statuses() {
        let mut headers = HeaderMap::new();
        assert!(check_status(&headers).is_err());
        headers.insert("grpc-status", HeaderValue::from_static("0"));
        assert!(check_status(&headers).is_ok());
        headers.insert("grpc-status", HeaderValue::from_static("5"));
        headers.insert("grpc-message", HeaderValue::from_static("gone%21"));
        assert_eq!(check_status(&headers).unwrap_err().to_string(), "NotFound: gone!");
    }
}
