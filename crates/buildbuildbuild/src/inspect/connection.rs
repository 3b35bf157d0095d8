//! The connection of a subcommand to a node.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use axum::http::{HeaderMap, HeaderName, Method, Request, Uri};
use hyper_util::rt::TokioIo;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
};
use rustls_platform_verifier::BuilderVerifierExt as _;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

const DEFAULT_PORT: u16 = 1234;
const CONNECT_WITHIN: Duration = Duration::from_secs(20);
/// How long a response may take to begin. It is longer than a node retries a failing bucket.
const ANSWER_WITHIN: Duration = Duration::from_secs(180);
const MAX_TEXT_BYTES: usize = 128 << 20;

/// How to reach a node.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub(crate) struct ServerArgs {
    /// Any node: grpc://HOST:PORT, or grpcs://HOST:PORT with TLS
    #[arg(long, value_name = "URL", default_value = "grpc://127.0.0.1:1234")]
    server: String,
    /// The node's --required_header
    #[arg(long, value_name = "NAME=VALUE")]
    header: Vec<String>,
    /// PEM certificates that the node's certificate is checked against [default: those of the system]
    #[arg(long = "tls_certificate", value_name = "FILE")]
    tls_certificate: Option<PathBuf>,
    /// PEM certificate of this client
    #[arg(long = "tls_client_certificate", value_name = "FILE", requires = "tls_client_key")]
    tls_client_certificate: Option<PathBuf>,
    /// PEM key of this client
    #[arg(long = "tls_client_key", value_name = "FILE", requires = "tls_client_certificate")]
    tls_client_key: Option<PathBuf>,
}

/// An HTTP/2 connection, and the headers of each request.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    pub(super) channel: Channel,
    pub(super) headers: HeaderMap,
}

impl ServerArgs {
    pub(crate) async fn connect(&self) -> anyhow::Result<Connection> {
        let headers = self.headers()?;
        let server = self.server.trim().to_ascii_lowercase();
        let usage = || format!("--server={server}: use grpc://HOST:PORT or grpcs://HOST:PORT");
        let uri: Uri = server.parse().with_context(usage)?;
        let is_tls = match uri.scheme_str() {
            Some("grpc" | "http") => false,
            Some("grpcs" | "https") => true,
            None => self.has_tls_options(),
            Some(_) => anyhow::bail!(usage()),
        };
        anyhow::ensure!(
            is_tls || !self.has_tls_options(),
            "the --tls options need --server=grpcs://HOST:PORT"
        );
        let host = uri.host().with_context(usage)?;
        let address =
            format!("{host}:{}", uri.port_u16().unwrap_or(if is_tls { 443 } else { DEFAULT_PORT }));
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?
            .connect_timeout(CONNECT_WITHIN)
            .timeout(ANSWER_WITHIN)
            .http2_keep_alive_interval(ANSWER_WITHIN);
        let channel = if is_tls {
            let tls = TlsConnector::from(Arc::new(self.tls()?));
            let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())?;
            let endpoint = endpoint.origin(format!("https://{address}").parse()?);
            let connect = move |_| connect_tls(tls.clone(), name.clone(), address.clone());
            endpoint.connect_with_connector(tower::service_fn(connect)).await
        } else {
            endpoint.connect().await
        };
        let channel = channel.map_err(|error| {
            anyhow::anyhow!(
                "cannot connect to {server} (--server): {}",
                anyhow::Error::new(error).root_cause()
            )
        })?;
        Ok(Connection { channel, headers })
    }

    fn has_tls_options(&self) -> bool {
        self.tls_certificate.is_some() || self.tls_client_key.is_some()
    }

    fn headers(&self) -> anyhow::Result<HeaderMap> {
        let parse = |header: &String| {
            let (name, value) = header.split_once(['=', ':'])?;
            Some((name.trim().parse::<HeaderName>().ok()?, value.trim().parse().ok()?))
        };
        self.header
            .iter()
            .map(parse)
            .collect::<Option<HeaderMap>>()
            .context("--header: use NAME=VALUE")
    }

    fn tls(&self) -> anyhow::Result<ClientConfig> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder =
            ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let builder = match &self.tls_certificate {
            Some(path) => {
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(certificates(path)?);
                builder.with_root_certificates(roots)
            }
            None => builder.with_platform_verifier()?,
        };
        let mut config =
            match self.tls_client_certificate.as_ref().zip(self.tls_client_key.as_ref()) {
                Some((chain, key)) => {
                    let key = PrivateKeyDer::from_pem_file(key)
                        .context("cannot read --tls_client_key")?;
                    builder.with_client_auth_cert(certificates(chain)?, key)?
                }
                None => builder.with_no_client_auth(),
            };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }
}

impl Connection {
    /// Fetches a text page. If the node refuses, its answer is the error.
    pub(super) async fn get_text(&self, path: &str) -> anyhow::Result<String> {
        self.text(Method::GET, path).await
    }

    /// Like [`Connection::get_text`], with any method.
    pub(crate) async fn text(&self, method: Method, path: &str) -> anyhow::Result<String> {
        let mut request =
            Request::builder().method(method).uri(path).body(tonic::body::Body::empty())?;
        request.headers_mut().clone_from(&self.headers);
        let response = self.channel.clone().oneshot(request).await;
        let response = response.context(
            "the node did not answer; if it uses TLS, check grpcs:// and the client certificate",
        )?;
        let status = response.status();
        let body =
            axum::body::to_bytes(axum::body::Body::new(response.into_body()), MAX_TEXT_BYTES)
                .await?;
        let text = String::from_utf8_lossy(&body).into_owned();
        anyhow::ensure!(status.is_success(), "{} ({status})", text.trim());
        Ok(text)
    }
}

async fn connect_tls(
    tls: TlsConnector,
    name: ServerName<'static>,
    address: String,
) -> io::Result<TokioIo<tokio_rustls::client::TlsStream<TcpStream>>> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    tls.connect(name, socket).await.map(TokioIo::new)
}

fn certificates(path: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let all: Vec<_> = CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .with_context(|| format!("cannot read {}", path.display()))?;
    anyhow::ensure!(!all.is_empty(), "{} contains no PEM certificate", path.display());
    Ok(all)
}
