//! The TLS and mTLS flags of all client commands, and the rustls connector that they configure.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context as _;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, RootCertStore,
    client::{verify_server_cert_signed_by_trust_anchor, verify_server_name},
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject as _},
    server::ParsedCertificate,
};
use rustls_platform_verifier::BuilderVerifierExt as _;
use tokio_rustls::TlsConnector;

use crate::variables::variable;

/// The certificates of a client.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct TlsArgs {
    /// PEM CA certificates that the node's certificate is checked against [default: those of the
    /// system]
    #[arg(long = "tls_certificate", value_name = "FILE")]
    pub(crate) tls_certificate: Option<PathBuf>,
    /// PEM certificate of this client, for mTLS
    #[arg(long = "tls_client_certificate", value_name = "FILE", requires = "tls_client_key")]
    tls_client_certificate: Option<PathBuf>,
    /// PEM key of this client, for mTLS
    #[arg(long = "tls_client_key", value_name = "FILE", requires = "tls_client_certificate")]
    pub(crate) tls_client_key: Option<PathBuf>,
    /// The CAs of an invitation, which take the place of `--tls_certificate`.
    #[arg(skip)]
    pub(crate) authorities: Vec<CertificateDer<'static>>,
}

impl TlsArgs {
    pub(crate) fn is_given(&self) -> bool {
        self.has_ca() || self.has_client_key()
    }

    pub(crate) fn has_ca(&self) -> bool {
        self.tls_certificate.is_some()
    }

    pub(crate) fn has_client_key(&self) -> bool {
        self.tls_client_key.is_some()
    }

    /// The client's certificate and key, each with the end of its flag.
    pub(crate) fn client_files(&self) -> impl Iterator<Item = (&'static str, PathBuf)> {
        let files = [self.tls_client_certificate.clone(), self.tls_client_key.clone()];
        ["client_certificate", "client_key"].into_iter().zip(files.into_iter().flatten())
    }

    /// The private CAs to trust. Without any, those of the system apply.
    pub(crate) fn read_authorities(&self) -> anyhow::Result<Vec<CertificateDer<'static>>> {
        match &self.tls_certificate {
            Some(path) if self.authorities.is_empty() => certificates(path),
            _ => Ok(self.authorities.clone()),
        }
    }

    /// Takes `path` for `--tls_certificate`, unless that is given.
    pub(crate) fn or_certificate(&mut self, path: Option<PathBuf>) {
        self.tls_certificate = self.tls_certificate.take().or(path);
    }

    /// Takes the files that no flag names from the variables of those flags.
    pub(crate) fn or_variables(mut self) -> Self {
        let path = |name| variable(name).map(PathBuf::from);
        self.or_certificate(path("BBB_TLS_CERTIFICATE"));
        if !self.has_client_key() {
            self.tls_client_certificate = path("BBB_TLS_CLIENT_CERTIFICATE");
            self.tls_client_key = path("BBB_TLS_CLIENT_KEY");
        }
        self
    }

    /// Refuses certificates that would not be used.
    ///
    /// # Errors
    /// If a certificate is given and `is_tls` is false.
    pub fn refuse_unless(&self, is_tls: bool) -> anyhow::Result<()> {
        anyhow::ensure!(
            is_tls || !self.is_given(),
            "the --tls options need --server=grpcs://HOST:PORT"
        );
        Ok(())
    }

    /// Checks the PEM `chain` of a server as a client would. Without a private CA, it checks only
    /// the name.
    pub(crate) fn verify(&self, chain: &[u8], host: &str) -> anyhow::Result<()> {
        let chain: Vec<_> = CertificateDer::pem_slice_iter(chain).collect::<Result<_, _>>()?;
        let (own, intermediates) = chain.split_first().context("there is no certificate")?;
        let own = ParsedCertificate::try_from(own)?;
        verify_server_name(&own, &host.trim_matches(['[', ']']).try_into()?)?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(self.read_authorities()?);
        if !roots.is_empty() {
            let known = bbb_outbound::crypto::provider().signature_verification_algorithms;
            verify_server_cert_signed_by_trust_anchor(
                &own,
                &roots,
                intermediates,
                UnixTime::now(),
                known.all,
            )?;
        }
        Ok(())
    }

    /// Reads the certificates and returns a connector for HTTP/2.
    ///
    /// # Errors
    /// If a file cannot be read or holds no valid certificate or key.
    pub fn connector(&self) -> anyhow::Result<TlsConnector> {
        let provider = Arc::new(bbb_outbound::crypto::provider());
        let builder =
            ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let authorities = self.read_authorities()?;
        let builder = if authorities.is_empty() {
            builder.with_platform_verifier()?
        } else {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(authorities);
            builder.with_root_certificates(roots)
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
        Ok(TlsConnector::from(Arc::new(config)))
    }
}

/// Advice for errors whose rustls message is only a name.
pub(crate) fn explain(error: &rustls::Error) -> Option<&'static str> {
    match error {
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => Some(
            "its certificate is from an unknown CA; give that CA's certificate with --tls_certificate or BBB_TLS_CERTIFICATE, or accept a new invitation",
        ),
        rustls::Error::InvalidCertificate(CertificateError::Other(other))
            if other.to_string().contains("CaUsedAsEndEntity") =>
        {
            Some(
                "its certificate is marked as a CA certificate, which only some clients accept; \
                 make it with `-addext basicConstraints=CA:FALSE`",
            )
        }
        // A node without a certificate sends this alert, and so may a proxy.
        rustls::Error::AlertReceived(AlertDescription::HandshakeFailure) => {
            Some("it refused the TLS handshake; if the node has no --tls_cert, use grpc://")
        }
        _ => None,
    }
}

/// The PEM text of a certificate or a key.
pub fn pem(label: &str, der: &[u8]) -> String {
    let lines: String = der.chunks(48).map(|line| STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

fn certificates(path: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let all: Vec<_> = CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .with_context(|| format!("cannot read {}", path.display()))?;
    anyhow::ensure!(!all.is_empty(), "{} contains no PEM certificate", path.display());
    Ok(all)
}
