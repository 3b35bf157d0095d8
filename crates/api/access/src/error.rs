//! Why a credential, or a request about credentials, was not accepted.

/// The messages are for the client, and hold no secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The credential or the request is wrong. Do not retry.
    #[error("{0}")]
    Invalid(String),
    /// The store of tokens or an issuer did not answer. Retry. A change may have been made.
    #[error("{0}")]
    Unavailable(String),
}

impl Error {
    pub(crate) fn invalid(what: impl Into<String>) -> Self {
        Self::Invalid(what.into())
    }
}

impl From<bbb_oidc::Error> for Error {
    fn from(error: bbb_oidc::Error) -> Self {
        match error {
            bbb_oidc::Error::Invalid(what) => Self::Invalid(what),
            bbb_oidc::Error::Unavailable(what) => Self::Unavailable(what),
        }
    }
}
