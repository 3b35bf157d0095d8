//! Sends requests to origins, the servers that asset URLs name. Downloads and git fetches use it.
//!
//! For each request, [`OriginClient`] resolves the name, checks the addresses against the fetch
//! policy, and gives `reqwest` one permitted address at a time. A hop is one such request:
//! `redirects.rs` follows redirects, so that every hop is checked.

mod client;
mod error;
mod response;
mod timeouts;
mod tunnel;

use std::{fmt, io, net::SocketAddr, sync::Arc};

use bbb_outbound::{Proxies, Proxy};
use futures::future::BoxFuture;
use http::{HeaderMap, Method, header};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier};
use rustls_platform_verifier::BuilderVerifierExt as _;
use tokio::{net::lookup_host, time};
use url::Url;

pub(crate) use error::{HopError, INVALID_LOCATION};
pub(crate) use response::OriginResponse;
pub use timeouts::Timeouts;

use crate::{FetchPolicy, HostPattern, host_pattern::strip_brackets};
use client::Endpoint;

/// How many addresses of one name are tried.
const MAX_ADDRESSES: usize = 6;

/// Resolves a host and port to addresses.
pub type Resolver =
    Arc<dyn Fn(String, u16) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> + Send + Sync>;

/// The system resolver.
pub fn system_lookup() -> Resolver {
    Arc::new(|host, port| {
        Box::pin(async move { Ok(lookup_host((host.as_str(), port)).await?.collect()) })
    })
}

/// Whether an origin is reached directly or through a proxy.
pub(crate) enum Route {
    /// Directly, at one of these permitted addresses.
    Direct(Vec<SocketAddr>),
    /// Through a proxy, which resolves the name itself.
    Proxy(Proxy),
}

/// The HTTP client for all origins.
#[derive(Clone)]
pub struct OriginClient {
    policy: Arc<FetchPolicy>,
    resolver: Resolver,
    /// An error if the CA certificates could not be loaded.
    tls: Result<Arc<ClientConfig>, Arc<rustls::Error>>,
    proxies: Arc<Proxies>,
    timeouts: Timeouts,
}

impl fmt::Debug for OriginClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OriginClient").field("policy", &self.policy).finish_non_exhaustive()
    }
}

impl OriginClient {
    /// Creates a client restricted to `policy`. It uses the proxies in `HTTPS_PROXY`, `HTTP_PROXY`,
    /// `ALL_PROXY` and `NO_PROXY` (also lowercase), and the system's CA certificates or those in
    /// `SSL_CERT_FILE` and `SSL_CERT_DIR`.
    pub fn from_env(policy: FetchPolicy) -> Self {
        let tls = tls_builder().and_then(|builder| builder.with_platform_verifier());
        let tls = tls.map(|builder| Arc::new(builder.with_no_client_auth())).map_err(Arc::new);
        if let Err(error) = &tls {
            tracing::warn!(
                id = "no_ca_certificates",
                %error,
                "Failed to load CA certificates; https fetches will fail. Install the system's \
                 certificates or set SSL_CERT_FILE, and restart"
            );
        }
        let origins = Self {
            policy: Arc::new(policy),
            resolver: system_lookup(),
            tls,
            proxies: Arc::default(),
            timeouts: Timeouts::default(),
        };
        origins.with_proxies(|name| std::env::var(name).ok())
    }

    /// Creates a client with a custom resolver and TLS configuration, and no proxy.
    pub fn with(policy: FetchPolicy, resolver: Resolver, tls: Arc<ClientConfig>) -> Self {
        Self {
            policy: Arc::new(policy),
            resolver,
            tls: Ok(tls),
            proxies: Arc::default(),
            timeouts: Timeouts::default(),
        }
    }

    /// Sets the proxies from the environment that `variable` looks up.
    #[must_use]
    pub fn with_proxies(self, variable: impl Fn(&str) -> Option<String>) -> Self {
        let proxies = Proxies::for_downloads(variable);
        for why in proxies.errors() {
            tracing::warn!(
                id = "proxy_invalid",
                %why,
                "Invalid proxy variable; fetches that need this proxy will fail. Correct it and \
                 restart"
            );
        }
        Self { proxies: Arc::new(proxies), ..self }
    }

    /// Replaces the timeouts.
    #[must_use]
    pub fn with_timeouts(self, timeouts: Timeouts) -> Self {
        Self { timeouts, ..self }
    }

    /// Also permits `hosts`, as if `--fetch_allow` listed them.
    #[must_use]
    pub fn allowing(self, hosts: impl IntoIterator<Item = HostPattern>) -> Self {
        Self { policy: Arc::new(FetchPolicy::clone(&self.policy).allowing(hosts)), ..self }
    }

    pub(crate) fn timeouts(&self) -> &Timeouts {
        &self.timeouts
    }

    /// Sends one request and returns when the response headers have arrived. Uses the first address
    /// that accepts a connection.
    pub(crate) async fn send(
        &self,
        method: &Method,
        url: &Url,
        headers: HeaderMap,
    ) -> Result<OriginResponse, HopError> {
        let (server, addresses, proxy) = match self.route(url).await? {
            Route::Direct(addresses) => {
                (url.host_str().unwrap_or_default().to_owned(), addresses, None)
            }
            Route::Proxy(proxy) => {
                // The operator chose the proxy, so the fetch policy does not apply to its address.
                let addresses = self.resolve(proxy.host(), proxy.port()).await?;
                (format!("the proxy {}:{}", proxy.host(), proxy.port()), addresses, Some(proxy))
            }
        };
        let mut last_cause = "the host has no address".to_owned();
        for address in addresses.into_iter().take(MAX_ADDRESSES) {
            match self.send_to(address, proxy.as_ref(), method, url, headers.clone()).await {
                Err(HopError::NotConnected(cause)) => last_cause = cause,
                outcome => return outcome,
            }
        }
        Err(HopError::Transient(format!("cannot connect to {server}: {last_cause}")))
    }

    /// Sends the request over a connection to `address`, which is that of `proxy` if there is one.
    async fn send_to(
        &self,
        address: SocketAddr,
        proxy: Option<&Proxy>,
        method: &Method,
        url: &Url,
        mut headers: HeaderMap,
    ) -> Result<OriginResponse, HopError> {
        let tls = self.tls_for(url)?;
        let endpoint = match proxy {
            None => Endpoint::Origin(address),
            Some(proxy) if url.scheme() == "https" => {
                let authorization = proxy.authorization.clone();
                Endpoint::Tunnel(tunnel::open(address, authorization, url, &self.timeouts).await?)
            }
            Some(proxy) => {
                let authorization = proxy.authorization.clone();
                headers.extend(authorization.map(|value| (header::PROXY_AUTHORIZATION, value)));
                Endpoint::Proxy(address)
            }
        };
        client::send(endpoint, tls, method.clone(), url, headers, self.timeouts).await
    }

    /// `reqwest` needs a TLS configuration for http URLs too. Those work without CA certificates.
    fn tls_for(&self, url: &Url) -> Result<ClientConfig, HopError> {
        let failed = |error: &rustls::Error| HopError::Permanent(client::tls_failure(url, error));
        match &self.tls {
            Ok(tls) => Ok(ClientConfig::clone(tls)),
            Err(error) if url.scheme() == "https" => Err(failed(error)),
            Err(_) => {
                let builder = tls_builder().map_err(|error| failed(&error))?;
                Ok(builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth())
            }
        }
    }

    /// Chooses the proxy or the permitted addresses for `url`. Fails if the fetch policy refuses
    /// it.
    pub(crate) async fn route(&self, url: &Url) -> Result<Route, HopError> {
        let invalid = |what: &str| HopError::Permanent(what.to_owned());
        let host = url.host_str().ok_or_else(|| invalid("the URL has no host"))?;
        let port = url.port_or_known_default().ok_or_else(|| invalid("the URL has no port"))?;
        let proxy = self.proxies.choose(url.scheme(), host).map_err(|error| {
            invalid(&format!("cannot use the proxy that the environment names: {error}"))
        })?;
        if let Some(proxy) = proxy {
            self.policy.check_host(host, port)?;
            return Ok(Route::Proxy(proxy));
        }
        let addresses = self.resolve(host, port).await?;
        let mut permitted = Vec::new();
        let mut refused = None;
        for address in addresses {
            match self.policy.check_address(host, port, address.ip()) {
                Ok(()) => permitted.push(address),
                Err(error) => refused = Some(error),
            }
        }
        match refused {
            Some(refused) if permitted.is_empty() => Err(refused.into()),
            _ => Ok(Route::Direct(permitted)),
        }
    }

    /// Whether `--fetch_allow` lists the origin explicitly.
    pub(crate) fn is_listed(&self, url: &Url, route: &Route) -> bool {
        let host = url.host_str().unwrap_or_default();
        let port = url.port_or_known_default().unwrap_or_default();
        match route {
            Route::Proxy(_) => self.policy.allows(host, port, None),
            Route::Direct(addresses) => {
                addresses.iter().all(|address| self.policy.allows(host, port, Some(address.ip())))
            }
        }
    }

    async fn resolve(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>, HopError> {
        let name = strip_brackets(host);
        if let Ok(address) = name.parse() {
            return Ok(vec![SocketAddr::new(address, port)]);
        }
        let timeout = self.timeouts.dns;
        let resolved = time::timeout(timeout, (self.resolver)(name.to_owned(), port)).await;
        let resolved = resolved.map_err(|_| HopError::Timeout("the DNS lookup", timeout))?;
        resolved.map_err(|error| HopError::Transient(format!("cannot resolve {host}: {error}")))
    }
}

fn tls_builder() -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, rustls::Error> {
    let provider = Arc::new(bbb_outbound::crypto::provider());
    ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()
}
