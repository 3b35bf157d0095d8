//! The errors of parsing and evaluating a go-sockaddr template, with their positions in its text.

use std::fmt;

use thiserror::Error;

/// The longest template that is parsed, in bytes.
pub const MAX_TEMPLATE_BYTES: usize = 16 << 10;

/// A place in a template. Lines and columns count from 1, columns in characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// The line, from 1.
    pub line: usize,
    /// The column in characters, from 1.
    pub column: usize,
}

impl Position {
    /// The position of byte `offset` in `text`, clamped to the end.
    pub(crate) fn of(text: &str, offset: usize) -> Self {
        let before = text.get(..offset).unwrap_or(text);
        let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
        Self {
            line: before.matches('\n').count() + 1,
            column: before[line_start..].chars().count() + 1,
        }
    }
}

/// `column 7`, or `line 2, column 7` past the first line.
impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.line > 1 {
            write!(f, "line {}, ", self.line)?;
        }
        write!(f, "column {}", self.column)
    }
}

/// Why a template could not be parsed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ParseError {
    /// Longer than [`MAX_TEMPLATE_BYTES`].
    #[error("template of {bytes} bytes is longer than {MAX_TEMPLATE_BYTES} bytes")]
    TooLong {
        /// The length of the refused template.
        bytes: usize,
    },
    /// A syntax error.
    #[error("{position}: {what}")]
    Syntax {
        /// The position of the error.
        position: Position,
        /// What is wrong, as a phrase for the user.
        what: String,
    },
}

/// Why a template could not be evaluated.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum EvalError {
    /// The template uses an undefined name or passes an invalid argument.
    #[error("{position}: {what}")]
    Invalid {
        /// The position of the error.
        position: Position,
        /// What is wrong, as a phrase for the user.
        what: String,
    },
    /// The template exceeded the step or nesting limit.
    #[error("{position}: template takes too long or produces too much output")]
    TooMuch {
        /// Where it was stopped.
        position: Position,
    },
}

/// A template that could not be parsed or not be evaluated.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Error {
    /// Parsing failed.
    #[error(transparent)]
    Parse(#[from] ParseError),
    /// Evaluation failed.
    #[error(transparent)]
    Eval(#[from] EvalError),
}

/// An error at a byte offset, not yet converted to line and column.
#[derive(Clone, Debug)]
pub(crate) struct OffsetError {
    pub(crate) at: usize,
    pub(crate) what: ErrorCause,
}

#[derive(Clone, Debug)]
pub(crate) enum ErrorCause {
    Invalid(String),
    TooMuch,
}

impl OffsetError {
    pub(crate) fn new(at: usize, what: impl Into<String>) -> Self {
        Self { at, what: ErrorCause::Invalid(what.into()) }
    }

    pub(crate) fn into_parse_error(self, text: &str) -> ParseError {
        let what = match self.what {
            ErrorCause::Invalid(what) => what,
            ErrorCause::TooMuch => "too much".to_owned(),
        };
        ParseError::Syntax { position: Position::of(text, self.at), what }
    }

    pub(crate) fn into_eval_error(self, text: &str) -> EvalError {
        let position = Position::of(text, self.at);
        match self.what {
            ErrorCause::Invalid(what) => EvalError::Invalid { position, what },
            ErrorCause::TooMuch => EvalError::TooMuch { position },
        }
    }
}
