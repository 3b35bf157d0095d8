//! The flags for client TLS. The files are validated later, when they are loaded.

use std::path::PathBuf;

use super::{error::FlagError, raw::Flags};

/// TLS for clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFlags {
    /// The certificate chain, PEM.
    pub cert: PathBuf,
    /// Its key, PEM.
    pub key: PathBuf,
    /// The CAs for client certificates, PEM. With `None`, clients need no certificate.
    pub client_ca: Option<PathBuf>,
}

/// # Errors
/// If a TLS flag is given without the others that it requires.
pub(super) fn resolve(flags: &Flags) -> Result<Option<TlsFlags>, FlagError> {
    let refuse = |what: &str| Err(FlagError::Contradiction(what.to_owned()));
    match (flags.tls_cert.as_deref(), flags.tls_key.as_deref(), flags.tls_client_ca.as_deref()) {
        (Some(cert), Some(key), client_ca) => Ok(Some(TlsFlags {
            cert: cert.into(),
            key: key.into(),
            client_ca: client_ca.map(PathBuf::from),
        })),
        (None, None, None) => Ok(None),
        (None, None, Some(_)) => {
            refuse("--tls_client_ca needs --tls_cert and --tls_key: give all three")
        }
        _ => refuse("--tls_cert and --tls_key belong together: give both or neither"),
    }
}
