//! HTTP proxy support for outbound connections: parses `HTTPS_PROXY`, `NO_PROXY` and related
//! variables, and builds HTTP clients that obey them. [`crypto`] also serves inbound connections.
//!
//! Code that opens its own sockets asks [`Proxies`]. Where `reqwest` chooses the proxy, [`NoProxy`]
//! still decides which hosts are reached directly. The crate does not know what is requested.

pub mod crypto;
pub mod hostile;
mod no_proxy;
mod proxies;

use base64::Engine as _;
use http::HeaderValue;
use reqwest::{Client, ClientBuilder};
use url::Url;

pub use no_proxy::NoProxy;
pub use proxies::{InvalidProxy, Proxies, Proxy};

/// Builds a client for requests to the server of `url`, with the options that `configure` sets.
///
/// # Errors
/// If an option is invalid, or if `url` needs TLS and the machine has no CA certificates.
pub fn http_client(
    url: &Url,
    configure: impl Fn(ClientBuilder) -> ClientBuilder,
) -> reqwest::Result<Client> {
    crypto::install();
    let is_direct =
        NoProxy::from_env().is_some_and(|it| it.contains(url.host_str().unwrap_or_default()));
    let builder = || {
        let builder = configure(Client::builder());
        if is_direct { builder.no_proxy() } else { builder }
    };
    match builder().build() {
        // Building fails on a machine without CA certificates, which plain HTTP does not need. They
        // are still tried first, because a proxy or a redirect may use TLS.
        Err(_) if url.scheme() == "http" => builder().tls_certs_only([]).build(),
        built => built,
    }
}

/// Encodes a URL's user and password for Basic authentication (RFC 7617). `None` if it has neither.
pub fn basic_auth_header(url: &Url) -> Option<HeaderValue> {
    if url.username().is_empty() && url.password().is_none() {
        return None;
    }
    let pair = [url.username(), ":", url.password().unwrap_or_default()].concat();
    let pair: Vec<u8> = percent_encoding::percent_decode_str(&pair).collect();
    let text = format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(pair));
    let mut value = HeaderValue::from_str(&text).ok()?;
    value.set_sensitive(true);
    Some(value)
}
