//! Why a call of the load generator failed, and the counts by class that its report shows.

use std::collections::BTreeMap;

use tonic::Code;

/// Why a call failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The server answered with a status other than OK.
    #[error("{code:?}: {message}")]
    Status { code: Code, message: String },
    /// The connection was refused or broke; the call may have happened.
    #[error("connection: {0}")]
    Connection(String),
    /// The response is malformed or has the wrong content.
    #[error("wrong answer: {0}")]
    BadResponse(String),
    /// No answer within the deadline of a call.
    #[error("no answer within {0} s")]
    Timeout(f64),
}

impl Failure {
    pub(crate) fn bad_response(message: impl Into<String>) -> Self {
        Self::BadResponse(message.into())
    }

    /// A [`Failure::Connection`] with the whole error chain as its message.
    pub(crate) fn connection(error: &dyn std::error::Error) -> Self {
        Self::Connection(bbb_sync::with_causes(error))
    }

    /// Turns a `google.rpc.Status` other than OK into an error.
    pub(crate) fn check(status: Option<&bbb_reapi::proto::rpc::Status>) -> Result<(), Self> {
        match status {
            Some(status) if status.code != 0 => Err(Self::Status {
                code: Code::from_i32(status.code),
                message: status.message.clone(),
            }),
            _ => Ok(()),
        }
    }

    /// The class under which failures are counted.
    fn class(&self) -> String {
        match self {
            Self::Status { code, .. } => format!("{code:?}"),
            Self::Connection(_) => "connection".to_owned(),
            Self::BadResponse(_) => "wrong answer".to_owned(),
            Self::Timeout(_) => "late".to_owned(),
        }
    }
}

/// The count and first message of each failure class. Bounded by the number of gRPC codes and
/// variants.
#[derive(Clone, Debug, Default)]
pub(crate) struct FailureCounts(BTreeMap<String, (u64, String)>);

impl FailureCounts {
    pub(crate) fn add(&mut self, failure: &Failure) {
        let (count, _) = self.0.entry(failure.class()).or_insert_with(|| (0, failure.to_string()));
        *count += 1;
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (class, (count, message)) in &other.0 {
            let (total, _) = self.0.entry(class.clone()).or_insert_with(|| (0, message.clone()));
            *total += count;
        }
    }

    pub(crate) fn total(&self) -> u64 {
        self.0.values().map(|(count, _)| count).sum()
    }

    /// Yields (class, count, first message).
    pub(crate) fn classes(&self) -> impl Iterator<Item = (&str, u64, &str)> {
        self.0.iter().map(|(class, (count, message))| (class.as_str(), *count, message.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_by_class_and_keeps_the_first_message() {
        let mut failures = FailureCounts::default();
        failures.add(&Failure::bad_response("first"));
        failures.add(&Failure::bad_response("second"));
        let mut other = FailureCounts::default();
        other.add(&Failure::Status { code: Code::Internal, message: "channel closed".into() });
        other.add(&Failure::bad_response("third"));
        failures.merge(&other);
        assert_eq!(failures.total(), 4);
        let classes: Vec<_> = failures.classes().collect();
        assert_eq!(
            classes,
            [
                ("Internal", 1, "Internal: channel closed"),
                ("wrong answer", 3, "wrong answer: first")
            ]
        );
    }
}
