//! The refusal of a value that a person typed.

/// A date, period, wait or price that cannot be read. The message says what is expected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidInput(pub(crate) String);
