//! [`AccessRules`]: the settings for access. `policy_file/built_in.rs` turns them into rules of the
//! policy, and `docs/how-to/secure.md` describes them for operators.

use std::path::PathBuf;

use crate::header::RequiredHeader;

/// Who may do what. By default, a node serves its own machine and the holders of tokens.
#[derive(Clone, Debug, Default)]
pub struct AccessRules {
    /// The policy file.
    pub policy: Option<PathBuf>,
    /// Whether a client that the port accepts needs no token. If there are `writers`, it needs one
    /// of those.
    pub allows_anyone: bool,
    /// A client with one of these headers may write.
    pub writers: Vec<RequiredHeader>,
    /// A client with one of these headers may read.
    pub readers: Vec<RequiredHeader>,
    /// Whether a client without a valid header may read.
    pub anonymous_reads: bool,
    /// The common names of the certificates that may write; a name may end in `*`. If there is
    /// none, all may. With `writers`, a client needs both to write.
    pub certificate_writers: Vec<String>,
    /// Whether the web UI needs no credential (`--pages=open`). `anonymous_reads` does not open it.
    pub open_pages: bool,
}

/// Where the rules of a node's policy come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PolicySource {
    /// Nothing is set. The node's own machine may do everything, and tokens have the rules that
    /// `init` writes.
    Default,
    /// Flags such as `--required_header` and `--allow_anyone`. There are no tokens.
    Flags,
    /// The policy file, after the rules for the headers.
    File,
}

impl AccessRules {
    /// The settings of `--allow_anyone`.
    pub fn open() -> Self {
        Self { allows_anyone: true, ..Self::default() }
    }

    /// Which of the settings decide.
    pub fn source(&self) -> PolicySource {
        if self.policy.is_some() {
            PolicySource::File
        } else if self.allows_anyone || !self.writers.is_empty() {
            PolicySource::Flags
        } else {
            PolicySource::Default
        }
    }
}
