//! Reads the `Action`, `Command` and `Directory` messages of an action from the CAS and validates
//! them, for this crate and for pages.

use bbb_digest::{Digest, Function};
use bbb_reapi::{Action, Command, Directory, Invalid};
use bbb_rows::ActionRow;
use bbb_store::{Cas, CasExt as _};

/// The largest message that is read, as in `Execute`.
const MAX_MESSAGE_BYTES: u64 = 16 << 20;

/// Why an action or one of its parts could not be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The blob was evicted or never uploaded.
    #[error("blob {0} is not in the cache")]
    Missing(Digest),
    /// The blob is not the expected message.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// The store failed; retry.
    #[error(transparent)]
    Unavailable(bbb_store::Error),
}

impl From<bbb_store::Error> for Error {
    fn from(error: bbb_store::Error) -> Self {
        match error {
            bbb_store::Error::Missing(digest) => Self::Missing(digest),
            bbb_store::Error::Full { what, .. } => Self::Invalid(Invalid::new("digest", what)),
            other => Self::Unavailable(other),
        }
    }
}

/// Parses the `hash/size` of a row, whose `digest_function` column is `function`.
pub fn parse_digest(function: &str, text: &str) -> Option<Digest> {
    let (hash, size) = text.split_once('/')?;
    Digest::parse(Function::from_name(function)?, hash, size.parse().ok()?).ok()
}

/// The digest of a row's action.
pub fn action_digest(row: &ActionRow) -> Option<Digest> {
    parse_digest(&row.digest_function, &row.action)
}

/// Reads an `Action`. Nothing in it is masked.
///
/// # Errors
/// See [`Error`].
pub async fn read_action(cas: &dyn Cas, digest: Digest) -> Result<Action, Error> {
    Ok(Action::decode(digest.function(), &cas.get_bytes(digest, MAX_MESSAGE_BYTES).await?)?)
}

/// Reads a `Command`. Nothing in it is masked.
///
/// # Errors
/// See [`Error`].
pub async fn read_command(cas: &dyn Cas, digest: Digest) -> Result<Command, Error> {
    Ok(Command::decode(&cas.get_bytes(digest, MAX_MESSAGE_BYTES).await?)?)
}

/// Reads a `Directory`.
///
/// # Errors
/// See [`Error`].
pub async fn read_directory(cas: &dyn Cas, digest: Digest) -> Result<Directory, Error> {
    Ok(Directory::decode(digest.function(), &cas.get_bytes(digest, MAX_MESSAGE_BYTES).await?)?)
}

/// Turns a blob that is missing or invalid into `None`, and keeps faults of the store.
///
/// # Errors
/// [`Error::Unavailable`].
pub fn if_readable<T>(read: Result<T, Error>) -> Result<Option<T>, Error> {
    match read {
        Ok(value) => Ok(Some(value)),
        Err(Error::Missing(_) | Error::Invalid(_)) => Ok(None),
        Err(error) => Err(error),
    }
}
