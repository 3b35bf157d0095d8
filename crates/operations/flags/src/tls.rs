//! The flags for client TLS. The files are validated later, when they are loaded.

use std::path::PathBuf;

use bbb_port::TlsFiles;

use super::{error::FlagError, raw::Flags};

/// # Errors
/// If a TLS flag is given without the others that it requires.
pub(super) fn resolve(flags: &Flags) -> Result<Option<TlsFiles>, FlagError> {
    let refuse = |what: &str| Err(FlagError::Contradiction(what.to_owned()));
    match (flags.tls_cert.as_deref(), flags.tls_key.as_deref(), flags.tls_client_ca.as_deref()) {
        (Some(cert), Some(key), client_ca) => Ok(Some(TlsFiles {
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
