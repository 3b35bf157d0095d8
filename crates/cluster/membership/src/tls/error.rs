//! Errors in setting up TLS between nodes.

use rustls::server::VerifierBuilderError;

/// TLS between nodes cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A certificate could not be generated.
    #[error("cannot generate a node certificate")]
    Certificate(#[from] rcgen::Error),
    /// rustls rejected the configuration.
    #[error("TLS between nodes cannot be set up")]
    Config(#[from] rustls::Error),
    /// rustls rejected a certificate authority.
    #[error("certificate authority of the cluster is not accepted")]
    Authority(#[from] VerifierBuilderError),
}
