//! Converts the errors of lower crates to gRPC statuses. No other file of this crate constructs a
//! [`Status`].
//!
//! Each error maps to the code that tells the client how to react, with the `google.rpc` details
//! that REAPI requires. Statuses shared with workers come from [`bbb_reapi::status`]. No mapping
//! inspects message text.
//!
//! A status is sent either in a call's trailers ([`Status`]), which must be small because clients
//! limit header sizes, or inside a response ([`IntoStatus::into_message`]).

use bbb_assets::FetchError;
use bbb_digest::Digest;
use bbb_logs::LogError;
use bbb_port::status::{detailed, truncated};
pub use bbb_port::status::{exhausted, unauthenticated, unavailable};
use bbb_reapi::{Invalid, proto::rpc, status as statuses};
use bbb_store::{Error, TreeError};
use prost::Message as _;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, FieldViolation};

/// The maximum number of blobs named in trailers. grpc-java accepts 8 KiB of headers, and each blob
/// takes about 130 bytes.
pub(crate) const MAX_VIOLATIONS_IN_TRAILERS: usize = 40;

/// An error that can be reported to a client.
pub trait IntoStatus: Sized {
    /// Converts to the status of a call.
    fn into_status(self) -> Status;

    /// Converts to a status inside a response.
    fn into_message(self) -> rpc::Status {
        to_message(&self.into_status())
    }
}

impl IntoStatus for Status {
    fn into_status(self) -> Status {
        self
    }
}

/// A validation error is INVALID_ARGUMENT with a `BadRequest` that names the field.
impl IntoStatus for Invalid {
    fn into_status(self) -> Status {
        from_message(statuses::invalid(&Self::new(truncated(self.field), truncated(self.what))))
    }
}

impl IntoStatus for Error {
    fn into_status(self) -> Status {
        let message = self.to_string();
        match self {
            Self::Missing(_) => not_found(message),
            Self::Incomplete(missing) => missing_inputs(&missing),
            Self::Mismatch { .. } => Invalid::new("data", message).into_status(),
            Self::Unreadable { .. } => Invalid::new("data", message).into_status(),
            Self::Interrupted { source, .. } => match source.downcast::<Status>() {
                // Preserve the status with which the source stream failed.
                Ok(status) => status,
                Err(error) => aborted(format!("{message}: {error}")),
            },
            Self::Full { .. } => exhausted("storage", message),
            Self::Denied(why) => permission_denied(why),
            Self::Unavailable { source, .. } => {
                tracing::warn!(
                    id = "storage_unavailable", error = %source,
                    "{message}. If this lasts, run `buildbuildbuild status`"
                );
                unavailable(format!("{message}: {source}"))
            }
        }
    }
}

impl IntoStatus for TreeError {
    fn into_status(self) -> Status {
        match self {
            Self::Storage(error) => error.into_status(),
            Self::Invalid { digest, invalid } => {
                let Invalid { field, what } = *invalid;
                Invalid::new(field, format!("{what} (in {digest})")).into_status()
            }
        }
    }
}

/// For errors that fail a Remote Asset `Fetch` call. Origin failures go into the response instead.
impl IntoStatus for FetchError {
    fn into_status(self) -> Status {
        let message = self.to_string();
        match self {
            Self::Unsupported(names) => {
                // The wording that the specification of `Fetch` prescribes.
                let named = names.iter().take(MAX_VIOLATIONS_IN_TRAILERS).map(|name| {
                    let what = format!("\"{}\" not supported", truncated(name.to_string()));
                    FieldViolation::new("qualifiers.name", what)
                });
                let details = ErrorDetails::with_bad_request(named.collect::<Vec<_>>());
                detailed(Code::InvalidArgument, message, details)
            }
            Self::Upstream { .. } => not_found(message),
            Self::Invalid(invalid) => invalid.into_status(),
            // A retry cannot help, so avoid the codes that clients retry.
            Self::NoGit => failed_precondition(message),
            Self::Storage(error) => error.duplicate().into_status(),
            Self::Busy => exhausted("fetches", message),
            Self::Stopping => unavailable(message),
        }
    }
}

/// `bbb_node_rpc::SharedLogs` maps these codes back to errors.
impl IntoStatus for LogError {
    fn into_status(self) -> Status {
        let message = self.to_string();
        match self {
            Self::Unknown => not_found(message),
            Self::OutOfRange { .. } => out_of_range(message),
            Self::WrongOffset { .. } => Invalid::new("write_offset", message).into_status(),
            Self::Ended => failed_precondition(message),
            Self::Full(_) => exhausted("logs", message),
            Self::Truncated => Status::new(Code::DataLoss, truncated(message)),
            Self::ShuttingDown => unavailable(message),
            Self::Storage(error) => error.into_status(),
        }
    }
}

/// FAILED_PRECONDITION with a `PreconditionFailure` of type `MISSING` for each blob, as the comment
/// of `Execution.Execute` asks for. Names as many as a call's trailers hold; the message within a
/// response is [`missing_inputs_message`].
pub fn missing_inputs(missing: &[Digest]) -> Status {
    from_message(statuses::missing_at_most(missing, MAX_VIOLATIONS_IN_TRAILERS))
}

/// As [`missing_inputs`], with every blob named.
pub fn missing_inputs_message(missing: &[Digest]) -> rpc::Status {
    statuses::missing(missing)
}

/// NOT_FOUND.
pub fn not_found(what: impl Into<String>) -> Status {
    Status::new(Code::NotFound, truncated(what.into()))
}

/// OUT_OF_RANGE.
pub fn out_of_range(what: impl Into<String>) -> Status {
    Status::new(Code::OutOfRange, truncated(what.into()))
}

/// FAILED_PRECONDITION: the call is not possible in the current state.
pub fn failed_precondition(what: impl Into<String>) -> Status {
    Status::new(Code::FailedPrecondition, truncated(what.into()))
}

/// ABORTED: the call conflicted with another; the client may start again.
pub fn aborted(what: impl Into<String>) -> Status {
    Status::new(Code::Aborted, truncated(what.into()))
}

/// CANCELLED.
pub fn cancelled(what: impl Into<String>) -> Status {
    Status::new(Code::Cancelled, truncated(what.into()))
}

/// DEADLINE_EXCEEDED.
pub fn deadline_exceeded(what: impl Into<String>) -> Status {
    Status::new(Code::DeadlineExceeded, truncated(what.into()))
}

/// PERMISSION_DENIED: the client is not allowed to do this.
pub fn permission_denied(what: impl Into<String>) -> Status {
    Status::new(Code::PermissionDenied, truncated(what.into()))
}

/// UNIMPLEMENTED.
pub fn unimplemented(what: impl Into<String>) -> Status {
    Status::new(Code::Unimplemented, truncated(what.into()))
}

/// INTERNAL: a server or protocol error.
pub fn internal(what: impl Into<String>) -> Status {
    Status::new(Code::Internal, truncated(what.into()))
}

/// UNAVAILABLE for a call whose data cannot be read back from its spool.
pub(crate) fn spool_lost(error: &std::io::Error) -> Status {
    unavailable(format!(
        "reading a scratch file of this call: {error}; check the disk of --cache_dir"
    ))
}

/// An OK status for use inside a response.
pub fn ok_message() -> rpc::Status {
    rpc::Status::default()
}

/// Converts a call's status, with its details, for use inside a response.
pub fn to_message(status: &Status) -> rpc::Status {
    // `Status::details` holds a whole encoded `google.rpc.Status`.
    let details = rpc::Status::decode(status.details()).unwrap_or_default().details;
    rpc::Status { code: status.code() as i32, message: status.message().to_owned(), details }
}

/// The inverse of [`to_message`].
pub(crate) fn from_message(mut message: rpc::Status) -> Status {
    message.message = truncated(message.message);
    let details = message.encode_to_vec().into();
    Status::with_details(Code::from(message.code), message.message, details)
}

#[cfg(test)]
mod tests {
    use std::io;

    use bbb_digest::Function;
    use bbb_port::status::MAX_MESSAGE_BYTES;
    use tonic_types::StatusExt as _;

    use super::*;

    fn digest(index: usize) -> Digest {
        Digest::of(Function::Sha256, index.to_string().as_bytes())
    }

    #[test]
    fn validation_error_names_its_field() {
        let status = Invalid::new("action_digest.hash", "is bad").into_status();
        assert_eq!(status.code(), Code::InvalidArgument);
        let details = status.get_error_details();
        let violations = &details.bad_request().unwrap().field_violations;
        assert_eq!(violations[0].field, "action_digest.hash");
    }

    #[test]
    fn a_node_without_git_says_what_to_install() {
        let status = FetchError::NoGit.into_status();
        assert_eq!(status.code(), Code::FailedPrecondition);
        assert!(status.message().contains("install git"), "{status}");
    }

    #[test]
    fn responses_name_all_missing_blobs_and_trailers_a_few() {
        let missing: Vec<_> = (0..1000).map(digest).collect();
        let message = missing_inputs_message(&missing);
        assert_eq!(message.code, Code::FailedPrecondition as i32);
        let any = &message.details[0];
        assert_eq!(any.type_url, "type.googleapis.com/google.rpc.PreconditionFailure");
        let trailers = missing_inputs(&missing);
        assert!(trailers.details().len() < 5500, "{} bytes", trailers.details().len());
        let details = trailers.get_error_details();
        let violations = &details.precondition_failure().unwrap().violations;
        assert_eq!(violations.len(), MAX_VIOLATIONS_IN_TRAILERS);
        assert_eq!(violations[0].r#type, "MISSING");
        let first = missing.iter().min().unwrap();
        assert_eq!(violations[0].subject, format!("blobs/{first}"));
        assert_eq!(trailers.message(), message.message);
        let whole = Status::with_details(Code::Unknown, "", message.encode_to_vec().into());
        let whole = whole.get_error_details();
        assert_eq!(whole.precondition_failure().unwrap().violations.len(), 1000);
    }

    #[test]
    fn storage_fault_is_unavailable() {
        let error = Error::unavailable("reading", io::Error::other("disk on fire"));
        let status = error.into_status();
        assert_eq!(status.code(), Code::Unavailable);
        assert!(status.get_error_details().retry_info().is_some());
        assert_eq!(Error::Missing(digest(1)).into_status().code(), Code::NotFound);
    }

    #[test]
    fn a_full_store_says_when_to_try_again() {
        let status = Error::Full { size_bytes: 7, what: "disk".into() }.into_status();
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(status.get_error_details().retry_info().is_some());
    }

    #[test]
    fn preserves_the_status_of_a_failed_source_stream() {
        let source = io::Error::other(Status::invalid_argument("offset is wrong"));
        let status = Error::Interrupted { digest: digest(1), source }.into_status();
        assert_eq!(status.message(), "offset is wrong");
        let source = io::Error::other("connection reset");
        let status = Error::Interrupted { digest: digest(1), source }.into_status();
        assert_eq!(status.code(), Code::Aborted);
    }

    #[test]
    fn long_messages_are_cut() {
        assert_eq!(not_found("ü".repeat(5000)).message().len(), MAX_MESSAGE_BYTES);
    }
}
