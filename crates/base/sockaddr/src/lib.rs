//! The go-sockaddr template language, which selects addresses of this host by their properties.
//!
//! `{{ GetPrivateIP }}` is a template, and so is `10.0.0.1`. The references are the documentation
//! of HashiCorp's go-sockaddr for the functions and of Go's text/template for the syntax.
//!
//! Parsing and evaluation never panic and are bounded in time and memory. Evaluation depends only
//! on an [`Interfaces`] snapshot. Errors give the position and the cause.
//!
//! Where go-sockaddr's code and documentation disagree, this crate follows the documentation:
//! - `Attr` exists as well as `attr`, and numbers may be quoted (`offset "-2"`).
//! - The flag `down` selects interfaces that are down.
//! - With several values, `exclude` removes addresses that match any, and `include` returns no
//!   address twice.
//! - Without a default route, `GetDefaultInterfaces` is empty instead of an error.
//!
//! Unlike in Go, a `printf` verb that does not fit its value is an error, and there are no complex
//! numbers or function values. Regular expressions match bytes; `\d`, `\w` and `\s` are ASCII.
//!
//! ```
//! use bbb_sockaddr::{Interfaces, Template};
//!
//! let template = Template::parse(r#"{{ GetAllInterfaces | include "name" "^lo$" | len }}"#)?;
//! assert_eq!(template.evaluate(&Interfaces::default())?, "0");
//! # Ok::<(), bbb_sockaddr::Error>(())
//! ```

mod address;
mod call;
mod error;
mod eval;
mod format;
mod function;
mod interfaces;
mod lex;
mod parse;
mod rfc;
mod scope;
mod select;
mod syntax;
#[cfg(test)]
mod tests;
mod value;

pub use address::SockAddr;
pub use error::{Error, EvalError, MAX_TEMPLATE_BYTES, ParseError, Position};
pub use interfaces::{Flags, HostError, Interface, InterfaceAddress, Interfaces};

/// A parsed template.
#[derive(Clone, Debug, PartialEq)]
pub struct Template {
    text: String,
    parsed: parse::ParsedTemplate,
}

impl Template {
    /// Parses a template. Text without `{{` is a valid template.
    ///
    /// # Errors
    /// If the text is too long or has a syntax error.
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        if text.len() > MAX_TEMPLATE_BYTES {
            return Err(ParseError::TooLong { bytes: text.len() });
        }
        let parsed = lex::lex(text).and_then(|tokens| parse::parse(&tokens));
        match parsed {
            Ok(parsed) => Ok(Self { text: text.to_owned(), parsed }),
            Err(error) => Err(error.into_parse_error(text)),
        }
    }

    /// Evaluates the template for `interfaces`. The result may be empty.
    ///
    /// # Errors
    /// If an argument is invalid or evaluation exceeds its limits.
    pub fn evaluate(&self, interfaces: &Interfaces) -> Result<String, EvalError> {
        eval::evaluate(&self.parsed, interfaces).map_err(|error| error.into_eval_error(&self.text))
    }
}

/// Parses and evaluates in one step.
///
/// # Errors
/// As [`Template::parse`] and [`Template::evaluate`].
pub fn evaluate(text: &str, interfaces: &Interfaces) -> Result<String, Error> {
    Ok(Template::parse(text)?.evaluate(interfaces)?)
}
