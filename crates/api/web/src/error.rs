//! The error that a page's handler returns: an HTTP status, why the page cannot be shown, and what
//! the visitor can do about it.

use http::StatusCode;
use serde::Serialize;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// A page that cannot be shown. The router sends the error as a page, as JSON or as text.
#[derive(Debug, Serialize)]
pub(crate) struct Error {
    #[serde(skip)]
    pub(crate) status: StatusCode,
    /// What happened, as a heading.
    #[serde(rename = "error")]
    pub(crate) title: String,
    /// The cause and the next step.
    pub(crate) detail: String,
}

impl Error {
    pub(crate) fn new(
        status: StatusCode,
        title: impl Into<String>,
        detail: impl Into<String>,
    ) -> Self {
        Self { status, title: title.into(), detail: detail.into() }
    }

    pub(crate) fn not_found(title: impl Into<String>, next_step: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, title, next_step)
    }

    pub(crate) fn bad_request(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "This request is not valid", detail)
    }

    /// A fault of the bucket, the disk or the row index, with its chain of causes.
    pub(crate) fn unavailable(error: impl std::error::Error) -> Self {
        let first: &dyn std::error::Error = &error;
        let chain = std::iter::successors(Some(first), |&error| error.source());
        let causes: Vec<_> = chain.map(ToString::to_string).collect();
        let detail = format!("Try again in a moment. Cause: {}.", causes.join(": "));
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "This page is unavailable", detail)
    }
}

impl From<bbb_store::Error> for Error {
    fn from(error: bbb_store::Error) -> Self {
        match error {
            bbb_store::Error::Missing(digest) => Self::not_found(
                "Not in the cache",
                format!(
                    "The blob {digest} was evicted, was never uploaded, or belongs to another \
                     instance name. Building again uploads it."
                ),
            ),
            bbb_store::Error::Denied(why) => {
                Self::new(StatusCode::FORBIDDEN, "Not allowed", format!("Refused: {why}."))
            }
            fault => Self::unavailable(fault),
        }
    }
}

impl From<bbb_access::Error> for Error {
    fn from(error: bbb_access::Error) -> Self {
        match error {
            bbb_access::Error::Invalid(why) => {
                Self::bad_request(format!("Refused: {}.", why.trim_end_matches(['\n', '.'])))
            }
            fault => Self::unavailable(fault),
        }
    }
}

impl From<bbb_action_diff::Error> for Error {
    fn from(error: bbb_action_diff::Error) -> Self {
        match error {
            bbb_action_diff::Error::Missing(digest) => bbb_store::Error::Missing(digest).into(),
            bbb_action_diff::Error::Unavailable(fault) => fault.into(),
            bbb_action_diff::Error::Invalid(invalid) => Self::bad_request(format!(
                "The digest names another kind of blob ({invalid}). Search for it to see what it is."
            )),
        }
    }
}

impl From<bbb_misses::Error> for Error {
    fn from(error: bbb_misses::Error) -> Self {
        Self::unavailable(error)
    }
}

impl From<bbb_row_index::Error> for Error {
    fn from(error: bbb_row_index::Error) -> Self {
        match error {
            bbb_row_index::Error::Query { .. } => Self::bad_request(error.to_string()),
            fault => Self::unavailable(fault),
        }
    }
}
