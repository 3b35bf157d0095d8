//! HTTPS test servers with configurable certificates.

use std::{
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bbb_lifecycle::TaskGroup;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tokio::{io::AsyncWriteExt as _, net::TcpListener};

use super::read_head;

/// A test certificate authority.
pub(crate) struct Authority(CertifiedIssuer<'static, KeyPair>);

/// An HTTPS server on loopback.
pub(crate) struct TlsServer {
    pub(crate) port: u16,
    connections: Arc<AtomicUsize>,
}

impl TlsServer {
    /// The number of accepted connections.
    pub(crate) fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }
}

impl Authority {
    /// Creates a CA. Use distinct names, because issuers are matched by name.
    pub(crate) fn new(name: &str) -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    /// A root store that contains only this CA.
    pub(crate) fn roots(&self) -> rustls::RootCertStore {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        roots
    }

    /// For `SSL_CERT_FILE`.
    pub(crate) fn pem(&self) -> String {
        let base64 = STANDARD.encode(self.0.der());
        format!("-----BEGIN CERTIFICATE-----\n{base64}\n-----END CERTIFICATE-----\n")
    }

    /// Starts a server that always sends `response`, with a certificate for `name`.
    pub(crate) async fn serve(&self, name: &str, response: Vec<u8>) -> TlsServer {
        self.serve_in(2000..=2100, name, response).await
    }

    /// Like `serve`, with a certificate that is valid during `years`.
    pub(crate) async fn serve_in(
        &self,
        years: RangeInclusive<i32>,
        name: &str,
        response: Vec<u8>,
    ) -> TlsServer {
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.not_before = rcgen::date_time_ymd(*years.start(), 1, 1);
        params.not_after = rcgen::date_time_ymd(*years.end(), 12, 31);
        let key = KeyPair::generate().unwrap();
        let chain = vec![params.signed_by(&key, &self.0).unwrap().der().clone()];
        let key = rustls::pki_types::PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let provider = Arc::new(bbb_outbound::crypto::provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let tasks = TaskGroup::new("https");
        let response = Arc::new(response);
        let connections: Arc<AtomicUsize> = Arc::default();
        let group = tasks.clone();
        let count = Arc::clone(&connections);
        tasks.spawn("accept", async move {
            while let Ok((stream, _)) = listener.accept().await {
                count.fetch_add(1, Ordering::Relaxed);
                let acceptor = acceptor.clone();
                let response = Arc::clone(&response);
                group.spawn("answer", async move {
                    let Ok(mut stream) = acceptor.accept(stream).await else { return };
                    if read_head(&mut stream).await.is_some() {
                        // The client may have disconnected.
                        let _ = stream.write_all(&response).await;
                        let _ = stream.shutdown().await;
                    }
                });
            }
        });
        TlsServer { port, connections }
    }
}
