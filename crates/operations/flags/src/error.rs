//! [`FlagError`]: the one-line error for a wrong command line, variable or `--config`. The binary
//! then exits with 2.

use thiserror::Error;

/// What is wrong with the command line. Each displays as one line.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum FlagError {
    /// No such flag.
    #[error("unknown flag {flag}{hint}; see --help")]
    UnknownFlag {
        /// The flag as it was written, with its dashes and without its value.
        flag: String,
        /// A phrase that suggests the most similar flag.
        hint: String,
    },
    /// A word that is neither a flag nor a subcommand.
    #[error(
        "unexpected {word:?}: flags start with --, and subcommands are {subcommands}; see --help"
    )]
    UnknownWord {
        /// The word as it was written.
        word: String,
        /// The valid subcommands.
        subcommands: String,
    },
    /// A flag that takes one value was given two.
    #[error("--{flag} is given more than once: give it once")]
    Repeated {
        /// The name of the flag, without dashes.
        flag: String,
    },
    /// A flag without its value.
    #[error("--{flag} needs a value: --{flag}={example}")]
    MissingValue {
        /// The name of the flag, without dashes.
        flag: String,
        /// What a value is called in `--help`.
        example: String,
    },
    /// An invalid value. Secrets are not shown.
    #[error("--{flag}={}: {advice}", one_line(value))]
    Value {
        /// The name of the flag, without dashes.
        flag: String,
        /// The value as it was written, or `...` for a secret.
        value: String,
        /// Advice on valid values.
        advice: String,
    },
    /// Flags that do not go together.
    #[error("{0}")]
    Contradiction(String),
    /// Any other error from the flag parser or the system.
    #[error("{0}")]
    Other(String),
}

impl FlagError {
    /// An invalid value, with advice in `advice`.
    pub fn value(flag: &str, value: &str, advice: impl Into<String>) -> Self {
        Self::Value { flag: flag.to_owned(), value: value.to_owned(), advice: advice.into() }
    }
}

/// Escapes control characters and truncates long values.
fn one_line(value: &str) -> String {
    const MAX_SHOWN: usize = 200;
    let mut shown: String = value
        .chars()
        .take(MAX_SHOWN)
        .map(|c| if c.is_control() { c.escape_default().to_string() } else { c.to_string() })
        .collect();
    if value.chars().nth(MAX_SHOWN).is_some() {
        shown.push_str("...");
    }
    shown
}
