//! [`Invalid`]: the error of this crate's parsers, which names the field of the message that is
//! wrong.

/// A validation error: the invalid field and the reason.
///
/// The gRPC services return it as INVALID_ARGUMENT with a `BadRequest` detail.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {what}")]
pub struct Invalid {
    /// The path of the field, in the notation of `google.rpc.BadRequest.FieldViolation.field`.
    pub field: String,
    /// What is wrong with the field and what is expected.
    pub what: String,
}

impl Invalid {
    /// Creates an error for `field` with the description `what`.
    pub fn new(field: impl Into<String>, what: impl ToString) -> Self {
        Self { field: field.into(), what: what.to_string() }
    }

    /// Prefixes the field path with `parent`.
    #[must_use]
    pub fn within(mut self, parent: &str) -> Self {
        self.field = format!("{parent}.{}", self.field);
        self
    }
}
