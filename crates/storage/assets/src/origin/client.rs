//! Sends one request for `OriginClient` with a `reqwest` client that can reach a single endpoint.
//!
//! The client serves only that request. It looks up no name, reads no proxy variable, follows no
//! redirect, does not retry and keeps no connection.

use std::{error::Error, fmt::Display, io, iter, net::SocketAddr};

use bbb_sync::with_causes;
use http::{HeaderMap, HeaderValue, Method, Uri, header};
use reqwest::{
    Client, ClientBuilder,
    dns::{Addrs, Name, Resolve, Resolving},
    redirect, retry,
};
use rustls::ClientConfig;
use tokio::time;
use url::Url;

use super::{
    error::{HopError, INVALID_LOCATION, cause_of},
    response::OriginResponse,
    timeouts::Timeouts,
    tunnel::{IoDriver, Tunnel},
};

/// Limits on the size and number of response headers. hyper stops reading at about 400 KiB.
const MAX_HEADER_BYTES: usize = 64 << 10;
const MAX_HEADERS: usize = 200;

const USER_AGENT: &str = concat!("buildbuildbuild/", env!("CARGO_PKG_VERSION"));

/// The single endpoint that the client may connect to.
pub(super) enum Endpoint {
    /// An address of the origin that the fetch policy permits.
    Origin(SocketAddr),
    /// A proxy that forwards the request for an http URL.
    Proxy(SocketAddr),
    /// A tunnel through a proxy to the origin of an https URL.
    Tunnel(Tunnel),
}

/// Sends the request and returns when the response headers have arrived.
pub(super) async fn send(
    endpoint: Endpoint,
    tls: ClientConfig,
    method: Method,
    url: &Url,
    mut headers: HeaderMap,
    timeouts: Timeouts,
) -> Result<OriginResponse, HopError> {
    if let Err(error) = url.as_str().parse::<Uri>() {
        return Err(HopError::Permanent(format!("the URL is not valid in HTTP: {error}")));
    }
    let is_tls = url.scheme() == "https";
    let builder = builder(tls, is_tls, &timeouts);
    let mut relay = IoDriver::default();
    let builder = match endpoint {
        Endpoint::Origin(address) => Ok(builder.dns_resolver(Pinned(Some(address)))),
        Endpoint::Proxy(address) => {
            reqwest::Proxy::http(format!("http://{address}")).map(|proxy| builder.proxy(proxy))
        }
        Endpoint::Tunnel(tunnel) => {
            relay = tunnel.relay;
            Ok(builder.unix_socket(tunnel.socket))
        }
    };
    let client = builder.and_then(ClientBuilder::build).map_err(|error| {
        HopError::Permanent(format!("cannot create the HTTP client: {}", with_causes(&error)))
    })?;
    headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    let sent = relay.drive(client.request(method, url.clone()).headers(headers).send());
    // `send` includes the handshake, whose own timeout must expire first.
    let timeout = if is_tls {
        timeouts.handshake + timeouts.response_headers
    } else {
        timeouts.response_headers
    };
    let response = time::timeout(timeout, sent)
        .await
        .map_err(|_| HopError::Timeout("waiting for the response", timeout))?
        .map_err(|error| classify(&error, url, &timeouts))?;
    let sizes = response.headers().iter().map(|(name, value)| name.as_str().len() + value.len());
    if sizes.sum::<usize>() > MAX_HEADER_BYTES {
        return Err(HopError::Transient("asking: message head is too large".to_owned()));
    }
    Ok(OriginResponse::new(response, relay, timeouts))
}

/// The message for a failed TLS handshake.
pub(super) fn tls_failure(url: &Url, cause: &dyn Display) -> String {
    format!("TLS handshake with {} failed: {cause}", url.host_str().unwrap_or_default())
}

fn builder(tls: ClientConfig, is_tls: bool, timeouts: &Timeouts) -> ClientBuilder {
    Client::builder()
        .dns_resolver(Pinned(None))
        .no_proxy()
        .redirect(redirect::Policy::none())
        .retry(retry::never())
        .pool_max_idle_per_host(0)
        .tls_backend_preconfigured(tls)
        .user_agent(USER_AGENT)
        .http1_only()
        .http1_max_headers(MAX_HEADERS)
        // Another crate's features could turn decompression on, which would change the bytes.
        .no_gzip()
        .no_deflate()
        .no_brotli()
        .no_zstd()
        // `connect_timeout` covers TCP and TLS together, so the kernel bounds the TCP handshake.
        .connect_timeout(if is_tls { timeouts.handshake } else { timeouts.connect })
        .tcp_user_timeout(timeouts.connect)
        // Keepalive is off: with `tcp_user_timeout`, one lost probe would close the connection.
        .tcp_keepalive(None)
        .tcp_keepalive_interval(None)
        .tcp_keepalive_retries(None)
}

/// Resolves every name to one address, or to none. `reqwest` connects to the IP literal of a URL
/// without a resolver; that literal is the address that was checked.
struct Pinned(Option<SocketAddr>);

impl Resolve for Pinned {
    fn resolve(&self, _: Name) -> Resolving {
        let addresses: Addrs = Box::new(self.0.into_iter());
        Box::pin(async { Ok(addresses) })
    }
}

/// Finds the step that failed from the types in the error's chain.
fn classify(error: &reqwest::Error, url: &Url, timeouts: &Timeouts) -> HopError {
    let cause = cause_of(error);
    if error.is_builder() {
        // The request's URL was validated, so the bad URL is a `Location`, which `reqwest` parses
        // even though it does not follow redirects.
        return HopError::Permanent(INVALID_LOCATION.to_owned());
    }
    if !error.is_connect() {
        return HopError::Transient(format!("asking: {}", with_causes(cause)));
    }
    // The TLS layer returns an `io::Error`. The TCP layer wraps its own in another type.
    if let Some(tls) = cause.downcast_ref::<io::Error>() {
        let tls = tls.get_ref().and_then(|inner| inner.downcast_ref()).unwrap_or(tls);
        let message = tls_failure(url, tls);
        return match tls.kind() {
            // Unlike a dropped connection, an error such as a bad certificate is not retried.
            io::ErrorKind::InvalidData => HopError::Permanent(message),
            _ => HopError::Transient(message),
        };
    }
    let mut chain = iter::successors(Some(cause), |&cause| Error::source(cause));
    match chain.find_map(|cause| cause.downcast_ref::<io::Error>()) {
        Some(tcp) => HopError::NotConnected(tcp.to_string()),
        None if url.scheme() != "https" => HopError::NotConnected(cause.to_string()),
        None if error.is_timeout() => HopError::Timeout("the TLS handshake", timeouts.handshake),
        // The host is not a valid TLS server name.
        None => HopError::Permanent(tls_failure(url, &cause)),
    }
}
