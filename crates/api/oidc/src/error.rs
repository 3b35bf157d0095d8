//! Why a token is not accepted.

/// A token or a sign-in was not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The token is wrong. Get another.
    #[error("{0}")]
    Invalid(String),
    /// The issuer did not answer, so it is not known whether the token is right. Try again.
    #[error("{0}")]
    Unavailable(String),
}
