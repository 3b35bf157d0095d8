//! mTLS between nodes, with a certificate authority (CA) derived from each cluster key.
//!
//! Nodes need no provisioned certificates. Each derives the CA of the first key in its
//! [`KeyRing`] and issues itself a one-day certificate, renewed after half a day. It trusts the
//! CAs of all its keys, so each side must have the other's first key.
//!
//! Only TLS 1.3 is allowed, and both sides must present a valid certificate. Certificates are
//! checked at the handshake only. Authorizing requests is up to the caller.

mod authority;
mod error;
mod explain;
mod leaf;

use std::sync::Arc;

use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    client::Resumption,
    crypto::CryptoProvider,
    pki_types::ServerName,
    server::{NoServerSessionStorage, WebPkiClientVerifier},
    time_provider::{DefaultTimeProvider, TimeProvider},
    version::TLS13,
};

use crate::KeyRing;

use authority::Authority;
use leaf::LeafResolver;

pub use error::TlsError;
pub use leaf::NODE_NAME;

/// The protocol (ALPN) of connections between nodes.
pub const NODE_ALPN: &[u8] = b"bbb-node/1";

/// Both sides of TLS between nodes. Cheap to clone.
#[derive(Clone)]
pub struct NodeTls {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl NodeTls {
    /// Creates the TLS configurations for `ring`, using the system clock.
    ///
    /// # Errors
    /// If the system provides no randomness. No choice of key causes an error.
    pub fn new(ring: &KeyRing) -> Result<Self, TlsError> {
        Self::with_clock(ring, Arc::new(DefaultTimeProvider))
    }

    /// Like [`new`](Self::new), with a custom clock.
    ///
    /// # Errors
    /// As for [`new`](Self::new).
    pub fn with_clock(ring: &KeyRing, clock: Arc<dyn TimeProvider>) -> Result<Self, TlsError> {
        let provider = Arc::new(bbb_outbound::crypto::provider());
        let mut authorities =
            ring.roots().iter().map(Authority::derive).collect::<Result<Vec<_>, _>>()?;
        let mut roots = RootCertStore::empty();
        for authority in &authorities {
            roots.add(authority.certificate.clone())?;
        }
        // A ring is never empty, and its first key signs.
        let first = authorities.swap_remove(0);
        let leaf_resolver =
            Arc::new(LeafResolver::new(first, Arc::clone(&clock), Arc::clone(&provider))?);
        Ok(Self {
            server: Arc::new(server(roots.clone(), &leaf_resolver, &clock, &provider)?),
            client: Arc::new(client(roots, leaf_resolver, clock, provider)?),
        })
    }

    /// The configuration for incoming connections.
    pub fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.server)
    }

    /// The configuration for outgoing connections, which all use the server name [`NODE_NAME`].
    pub fn client(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.client)
    }

    /// [`NODE_NAME`], as a connector takes it.
    #[expect(clippy::expect_used, reason = "a constant, seen by each test")]
    pub fn server_name() -> ServerName<'static> {
        ServerName::try_from(NODE_NAME).expect("a name of letters and dots")
    }

    /// Explains in one line why a connection with another node was refused and what to do. The TLS
    /// error may be anywhere in the chain of `error`.
    ///
    /// A client may learn only at its first read that its certificate was rejected (RFC 8446,
    /// section 4.4.2.4), so pass read errors too.
    pub fn explain(&self, error: &(dyn std::error::Error + 'static)) -> String {
        explain::explain(error)
    }
}

fn server(
    roots: RootCertStore,
    leaf_resolver: &Arc<LeafResolver>,
    clock: &Arc<dyn TimeProvider>,
    provider: &Arc<CryptoProvider>,
) -> Result<ServerConfig, TlsError> {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(provider))
        .clear_root_hint_subjects()
        .build()?;
    let mut config = ServerConfig::builder_with_details(Arc::clone(provider), Arc::clone(clock))
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::clone(leaf_resolver) as _);
    config.alpn_protocols = vec![NODE_ALPN.to_vec()];
    // Disable resumption: it would skip the check of a certificate that may have expired.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

fn client(
    roots: RootCertStore,
    leaf_resolver: Arc<LeafResolver>,
    clock: Arc<dyn TimeProvider>,
    provider: Arc<CryptoProvider>,
) -> Result<ClientConfig, TlsError> {
    let mut config = ClientConfig::builder_with_details(provider, clock)
        .with_protocol_versions(&[&TLS13])?
        .with_root_certificates(roots)
        .with_client_cert_resolver(leaf_resolver);
    config.alpn_protocols = vec![NODE_ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(config)
}

#[cfg(test)]
mod tests;
