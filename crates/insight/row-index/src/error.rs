//! Why a query of the row index fails. Pages and subcommands show these messages to users.

use rusqlite::ErrorCode;

/// The result of a query.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a query failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The query is invalid or too large. A retry does not help.
    #[error("{0}")]
    Query(String),
    /// The index cannot answer now. Try again later.
    #[error("{0}")]
    Unavailable(String),
    /// Rows could not be read from the row archive or written to it.
    #[error(transparent)]
    RowArchive(#[from] bbb_row_archive::Error),
    /// The local file failed.
    #[error("the local index failed: {0}")]
    Database(#[from] rusqlite::Error),
}

impl Error {
    /// Whether only a new file helps.
    pub(crate) fn is_corruption(&self) -> bool {
        let Self::Database(error) = self else { return false };
        matches!(
            error.sqlite_error_code(),
            Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase)
        )
    }
}
