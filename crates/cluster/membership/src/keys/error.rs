//! Why a cluster's secret key, from a flag or a key file, is refused.

use std::{fmt, io, path::PathBuf};

use super::strength::MIN_BITS;

/// Why a secret key is unusable. Messages never include key material.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The key is too easy to guess.
    #[error(
        "secret key is weak: it is worth about {bits} bits, and {MIN_BITS} are needed; make one with: \
         openssl rand -base64 32 (or: head -c 32 /dev/urandom | base64)"
    )]
    Weak {
        /// The estimated entropy.
        bits: u32,
    },
    /// The text is too long to be a key.
    #[error("secret key of {bytes} bytes is longer than {max_bytes}")]
    TooLong {
        /// The length of the text, without surrounding white space.
        bytes: usize,
        /// The length of the longest accepted key.
        max_bytes: usize,
    },
    /// There is no key where one was expected.
    #[error("secret key is missing; make one with: openssl rand -base64 32")]
    Missing,
    /// There are too many keys.
    #[error("more than {max} secret keys")]
    TooMany {
        /// The most keys that a cluster can have.
        max: usize,
    },
    /// The key is a duplicate.
    #[error("the same secret key is given twice")]
    Duplicate,
    /// One of several keys is wrong.
    #[error("{position}: {cause}")]
    At {
        /// The key's position.
        position: KeyPosition,
        /// The underlying error.
        cause: Box<Self>,
    },
    /// The content of a key file is invalid.
    #[error("{}: {cause}", path.display())]
    InFile {
        /// The path of the key file, as configured.
        path: PathBuf,
        /// The underlying error.
        cause: Box<Self>,
    },
    /// The file is too large to be a key file.
    #[error("{} is larger than {max_bytes} bytes: is it the file of secret keys?", path.display())]
    LargeFile {
        /// The path of the key file, as configured.
        path: PathBuf,
        /// The size of the largest accepted key file.
        max_bytes: u64,
    },
    /// The file cannot be read.
    #[error("{} cannot be read: {cause}", path.display())]
    Unreadable {
        /// The path of the key file, as configured.
        path: PathBuf,
        /// The I/O error, or advice if the file is not text.
        cause: io::Error,
    },
}

/// The position of a key among several, counted from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyPosition {
    /// In a list.
    Key(usize),
    /// In a file.
    Line(usize),
}

impl fmt::Display for KeyPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key(number) => write!(f, "key {number}"),
            Self::Line(number) => write!(f, "line {number}"),
        }
    }
}
