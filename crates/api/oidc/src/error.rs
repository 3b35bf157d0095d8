//! Why a credential is not accepted. `bbb-access` uses this error for its own tokens too.

/// A credential, a sign-in or a request about credentials was not accepted. The messages are for
/// the client, and hold no secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The credential or the request is wrong. Do not retry.
    #[error("{0}")]
    Invalid(String),
    /// An issuer or the store of tokens did not answer. Retry. A change may have been made.
    #[error("{0}")]
    Unavailable(String),
}

impl Error {
    /// Makes an [`Error::Invalid`].
    pub fn invalid(what: impl Into<String>) -> Self {
        Self::Invalid(what.into())
    }
}
