//! The private CA that lets the registry proxy terminate TLS for any registry that an action's
//! Docker daemon pulls from.
//!
//! Its key never leaves the worker's memory, and only the daemons of actions trust it.

use std::sync::Arc;

use axum::BoxError;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::{ServerConfig, pki_types::PrivatePkcs8KeyDer};
use tokio_rustls::TlsAcceptor;

pub(crate) struct ProxyCa {
    issuer: CertifiedIssuer<'static, KeyPair>,
    server_key: KeyPair,
}

impl ProxyCa {
    pub(crate) fn generate() -> Result<Self, rcgen::Error> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "buildbuildbuild registry proxy");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
        Ok(Self { issuer, server_key: KeyPair::generate()? })
    }

    pub(crate) fn certificate_pem(&self) -> String {
        let encoded = STANDARD.encode(self.issuer.der());
        format!("-----BEGIN CERTIFICATE-----\n{encoded}\n-----END CERTIFICATE-----\n")
    }

    /// A TLS server with a certificate for `host`, which is a name or an address as in a URL.
    pub(crate) fn acceptor(&self, host: &str) -> Result<TlsAcceptor, BoxError> {
        let params = CertificateParams::new([host.trim_matches(['[', ']']).to_owned()])?;
        let certificate = params.signed_by(&self.server_key, &self.issuer)?;
        let key = PrivatePkcs8KeyDer::from(self.server_key.serialize_der());
        let config =
            ServerConfig::builder_with_provider(Arc::new(bbb_outbound::crypto::provider()))
                .with_safe_default_protocol_versions()?
                .with_no_client_auth()
                .with_single_cert(vec![certificate.into()], key.into())?;
        Ok(Arc::new(config).into())
    }
}
