//! Connects to origins: DNS lookup, access check of each address, proxy tunnels and TLS.

use std::{fmt, io, net::SocketAddr, sync::Arc};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Request, header};
use http_body_util::Empty;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use rustls_platform_verifier::BuilderVerifierExt as _;
use tokio::{
    net::{TcpStream, lookup_host},
    time,
};
use tokio_rustls::TlsConnector;
use url::Url;

use super::{
    bounds::{Bounds, Pace},
    error::HopError,
    exchange::{Answer, Connection, Stream, TargetForm, handshake, request},
    proxy::{Proxies, Proxy},
};
use crate::{FetchPolicy, host_pattern::bare};

/// How many addresses of one name are tried.
const MAX_ADDRESSES: usize = 6;

/// Resolves a host and port to addresses.
pub type LookUp =
    Arc<dyn Fn(String, u16) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> + Send + Sync>;

/// The system resolver.
pub fn system_lookup() -> LookUp {
    Arc::new(|host, port| {
        Box::pin(async move { Ok(lookup_host((host.as_str(), port)).await?.collect()) })
    })
}

/// A TLS configuration with the system's trusted certificates.
fn system_trust() -> Result<Arc<rustls::ClientConfig>, rustls::Error> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_platform_verifier()?
        .with_no_client_auth();
    Ok(Arc::new(config))
}

/// How an origin is reached.
pub(crate) enum Route {
    /// Directly, at one of these permitted addresses.
    Direct(Vec<SocketAddr>),
    /// Through a proxy, which resolves the name itself.
    Proxy(Proxy),
}

/// The HTTP client for all origins.
#[derive(Clone)]
pub struct Origins {
    reach: Arc<FetchPolicy>,
    look_up: LookUp,
    tls: Result<Arc<rustls::ClientConfig>, Arc<rustls::Error>>,
    proxies: Arc<Proxies>,
    bounds: Bounds,
}

impl fmt::Debug for Origins {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Origins").field("reach", &self.reach).finish_non_exhaustive()
    }
}

impl Origins {
    /// Creates a client restricted to `reach`. It uses the proxies in `HTTPS_PROXY`, `HTTP_PROXY`,
    /// `ALL_PROXY` and `NO_PROXY` (also lowercase), and the system's CA certificates or those in
    /// `SSL_CERT_FILE` and `SSL_CERT_DIR`.
    pub fn from_env(reach: FetchPolicy) -> Self {
        let tls = system_trust().map_err(Arc::new);
        if let Err(error) = &tls {
            tracing::warn!(%error, "Failed to load CA certificates; https fetches will fail");
        }
        let origins = Self {
            reach: Arc::new(reach),
            look_up: system_lookup(),
            tls,
            proxies: Arc::default(),
            bounds: Bounds::default(),
        };
        origins.through(|name| std::env::var(name).ok())
    }

    /// Creates a client with a custom resolver and TLS configuration, and no proxy.
    pub fn with(reach: FetchPolicy, look_up: LookUp, tls: Arc<rustls::ClientConfig>) -> Self {
        Self {
            reach: Arc::new(reach),
            look_up,
            tls: Ok(tls),
            proxies: Arc::default(),
            bounds: Bounds::default(),
        }
    }

    /// Sets the proxies from the environment that `variable` looks up.
    #[must_use]
    pub fn through(self, variable: impl Fn(&str) -> Option<String>) -> Self {
        let proxies = Proxies::of_variables(variable);
        for why in proxies.unusable() {
            tracing::warn!(why, "Invalid proxy variable; fetches that need this proxy will fail");
        }
        Self { proxies: Arc::new(proxies), ..self }
    }

    /// Replaces the timeouts.
    #[must_use]
    pub fn within(self, bounds: Bounds) -> Self {
        Self { bounds, ..self }
    }

    pub(crate) fn bounds(&self) -> &Bounds {
        &self.bounds
    }

    /// Sends one GET and returns when the response headers have arrived.
    pub(crate) async fn get(&self, url: &Url, headers: HeaderMap) -> Result<Answer, HopError> {
        let (stream, form) = self.connect(url).await?;
        let request = request(url, headers, form);
        let bounds = self.bounds;
        let asked = async {
            let (mut sender, connection) = handshake(stream).await?;
            let mut connection = Connection(Some(Box::pin(connection)));
            let response = connection.drive(sender.send_request(request)).await;
            let response =
                response.map_err(|source| HopError::Broken { what: "asking", source })?;
            Ok(Answer { response, connection, pace: Pace::default(), bounds })
        };
        let asked = time::timeout(bounds.head, asked).await;
        asked.unwrap_or(Err(HopError::Slow("waiting for the response", bounds.head)))
    }

    /// Opens a connection for `url`. Also returns the request target form to use on it.
    async fn connect(&self, url: &Url) -> Result<(Stream, TargetForm), HopError> {
        let host = url.host_str().unwrap_or_default();
        let is_tls = url.scheme() == "https";
        match self.route(url).await? {
            Route::Proxy(proxy) => {
                let stream = self.connect_to_proxy(&proxy).await?;
                if !is_tls {
                    return Ok((stream, TargetForm::Absolute(proxy.login)));
                }
                let port = url.port_or_known_default().unwrap_or_default();
                let stream = self.tunnel(stream, host, port, proxy.login).await?;
                Ok((self.start_tls(host, stream).await?, TargetForm::Origin))
            }
            Route::Direct(addresses) => {
                let stream: Stream =
                    Box::new(connect_to_any(host, &addresses, &self.bounds).await?);
                let stream = if is_tls { self.start_tls(host, stream).await? } else { stream };
                Ok((stream, TargetForm::Origin))
            }
        }
    }

    /// Chooses the proxy or the permitted addresses for `url`. Fails if the access rules refuse it.
    pub(crate) async fn route(&self, url: &Url) -> Result<Route, HopError> {
        let unusable = |what: &str| HopError::unusable(what, io::ErrorKind::InvalidInput.into());
        let host = url.host_str().ok_or_else(|| unusable("the URL has no host"))?;
        let port = url.port_or_known_default().ok_or_else(|| unusable("the URL has no port"))?;
        if let Some(proxy) = self.proxies.of(url).transpose()? {
            self.reach.check_host(host, port)?;
            return Ok(Route::Proxy(proxy));
        }
        let addresses = self.look_up(host, port).await?;
        let mut permitted = Vec::new();
        let mut refused = None;
        for address in addresses {
            match self.reach.check_address(host, port, address.ip()) {
                Ok(()) => permitted.push(address),
                Err(error) => refused = Some(error),
            }
        }
        match (permitted.is_empty(), refused) {
            (true, Some(refused)) => Err(refused.into()),
            _ => Ok(Route::Direct(permitted)),
        }
    }

    /// Whether `--fetch_allow` lists the origin explicitly.
    pub(crate) fn is_listed(&self, url: &Url, route: &Route) -> bool {
        let host = url.host_str().unwrap_or_default();
        let port = url.port_or_known_default().unwrap_or_default();
        match route {
            Route::Proxy(_) => self.reach.allows(host, port, None),
            Route::Direct(addresses) => {
                addresses.iter().all(|address| self.reach.allows(host, port, Some(address.ip())))
            }
        }
    }

    /// The operator chose the proxy, so the access rules do not apply to its address.
    async fn connect_to_proxy(&self, proxy: &Proxy) -> Result<Stream, HopError> {
        let addresses = self.look_up(&proxy.host, proxy.port).await?;
        let label = format!("the proxy {}:{}", proxy.host, proxy.port);
        Ok(Box::new(connect_to_any(&label, &addresses, &self.bounds).await?))
    }

    async fn look_up(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>, HopError> {
        let bare = bare(host);
        if let Ok(address) = bare.parse() {
            return Ok(vec![SocketAddr::new(address, port)]);
        }
        let within = self.bounds.look_up;
        let looked_up = time::timeout(within, (self.look_up)(bare.to_owned(), port)).await;
        let looked_up = looked_up.map_err(|_| HopError::Slow("the DNS lookup", within))?;
        looked_up.map_err(|error| HopError::unreachable(format!("cannot resolve {host}"), error))
    }

    async fn start_tls(&self, host: &str, stream: Stream) -> Result<Stream, HopError> {
        let what = || format!("TLS handshake with {host} failed");
        let unusable = |error| HopError::unusable(what(), error);
        let config =
            self.tls.as_ref().map_err(|error| unusable(io::Error::other(Arc::clone(error))))?;
        let name = ServerName::try_from(bare(host).to_owned());
        let name = name.map_err(|error| unusable(io::Error::other(error)))?;
        let connecting = TlsConnector::from(Arc::clone(config)).connect(name, stream);
        let within = self.bounds.handshake;
        let connected = time::timeout(within, connecting).await;
        let connected = connected.map_err(|_| HopError::Slow("the TLS handshake", within))?;
        let connected = connected.map_err(|error| match error.kind() {
            // A TLS error such as a bad certificate. Unlike a dropped connection, it is not
            // retried.
            io::ErrorKind::InvalidData => unusable(error),
            _ => HopError::unreachable(what(), error),
        });
        Ok(Box::new(connected?))
    }

    /// Opens a CONNECT tunnel (RFC 9110, section 9.3.6).
    async fn tunnel(
        &self,
        stream: Stream,
        host: &str,
        port: u16,
        login: Option<HeaderValue>,
    ) -> Result<Stream, HopError> {
        let authority = format!("{host}:{port}");
        let mut request = Request::connect(&authority).header(header::HOST, &authority);
        if let Some(login) = login {
            request = request.header(header::PROXY_AUTHORIZATION, login);
        }
        let request = request.body(Empty::<Bytes>::new()).map_err(|error| {
            let what = format!("cannot open a tunnel to {host} through the proxy");
            HopError::unusable(what, io::Error::other(error))
        })?;
        let broken = |source| HopError::Broken { what: "sending the request to the proxy", source };
        let tunnelled = async {
            let (mut sender, connection) = handshake(stream).await?;
            let mut connection = Connection(Some(Box::pin(connection.with_upgrades())));
            let response = connection.drive(sender.send_request(request)).await.map_err(broken)?;
            if !response.status().is_success() {
                return Err(HopError::Proxy(response.status()));
            }
            let upgraded = connection.drive(hyper::upgrade::on(response)).await.map_err(broken)?;
            Ok(Box::new(TokioIo::new(upgraded)) as Stream)
        };
        let within = self.bounds.handshake;
        let tunnelled = time::timeout(within, tunnelled).await;
        tunnelled.unwrap_or(Err(HopError::Slow("the tunnel through the proxy", within)))
    }
}

/// Connects to the first address that answers.
async fn connect_to_any(
    label: &str,
    addresses: &[SocketAddr],
    bounds: &Bounds,
) -> Result<TcpStream, HopError> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the host has no address");
    for address in addresses.iter().take(MAX_ADDRESSES) {
        match time::timeout(bounds.connect, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => last = error,
            Err(_) => last = io::ErrorKind::TimedOut.into(),
        }
    }
    Err(HopError::unreachable(format!("cannot connect to {label}"), last))
}
