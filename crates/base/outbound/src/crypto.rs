//! The cryptography of all TLS connections. It is that of `ring`, which builds five times faster
//! than `aws-lc`, but has no post-quantum key exchange.

use rustls::crypto::CryptoProvider;

/// The algorithms for a configuration of `rustls`.
#[expect(deprecated, reason = "only for the lack of post-quantum algorithms")]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Makes [`provider`] that of the process, which `reqwest` needs before it builds a client.
pub fn install() {
    let _already_installed = provider().install_default();
}
