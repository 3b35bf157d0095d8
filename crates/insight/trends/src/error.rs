//! The error for user input that cannot be parsed.

/// A date, period, queue time or price that cannot be parsed. The message says what is expected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidInput(pub(crate) String);
