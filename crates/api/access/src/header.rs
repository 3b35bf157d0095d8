//! A shared secret that clients send as a header: one `--required_header` or `--read_only_header`.

use std::{fmt, str::FromStr};

use http::{HeaderMap, HeaderName, HeaderValue};
use subtle::ConstantTimeEq as _;

use crate::{entries::TOKEN_PREFIX, token_headers};

/// A header's name and the value that it must have.
#[derive(Clone)]
pub struct RequiredHeader {
    name: HeaderName,
    value: HeaderValue,
}

/// Why a `name=value` header setting is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequiredHeaderError {
    /// There is no `=`.
    #[error("must have the form name=value")]
    Form,
    /// The name is not a valid HTTP header name.
    #[error("has an invalid HTTP header name: {0:?}")]
    Name(String),
    /// The value is empty or not a valid HTTP header value.
    #[error("has an empty or invalid HTTP header value")]
    Value,
}

impl FromStr for RequiredHeader {
    type Err = RequiredHeaderError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, value) = text.split_once('=').ok_or(RequiredHeaderError::Form)?;
        let bad_name = || RequiredHeaderError::Name(name.to_owned());
        let name = HeaderName::from_bytes(name.as_bytes()).map_err(|_| bad_name())?;
        let value = HeaderValue::from_str(value).map_err(|_| RequiredHeaderError::Value)?;
        if value.is_empty() { Err(RequiredHeaderError::Value) } else { Ok(Self { name, value }) }
    }
}

impl RequiredHeader {
    /// The header's name, in lower case.
    pub fn name(&self) -> &str {
        self.name.as_str()
    }

    /// The secret.
    pub(crate) fn value(&self) -> &[u8] {
        self.value.as_bytes()
    }

    /// Whether `value` is the secret. Compares in constant time.
    pub(crate) fn has_value(&self, value: &str) -> bool {
        value.as_bytes().ct_eq(self.value.as_bytes()).into()
    }

    /// Whether `value`, of any header, is this secret, so that it must not be verified as a token.
    /// A secret that itself begins with `bbb_` is also recognised after `Bearer` or in basic
    /// authentication.
    pub(crate) fn is_carried_by(&self, value: &[u8]) -> bool {
        bool::from(value.ct_eq(self.value()))
            || self.value().starts_with(TOKEN_PREFIX.as_bytes())
                && token_headers::token(value).is_some_and(|token| self.has_value(&token))
    }

    /// Whether `headers` has the required value. Compares in constant time.
    pub(crate) fn is_in(&self, headers: &HeaderMap) -> bool {
        let wanted = self.value.as_bytes();
        headers
            .get_all(&self.name)
            .iter()
            .fold(false, |found, value| found | bool::from(value.as_bytes().ct_eq(wanted)))
    }
}

/// Prints only the name, because the value is a secret.
impl fmt::Debug for RequiredHeader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RequiredHeader({}=...)", self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_matches_name_and_value() {
        for bad in ["x", "=v", "a b=v", "x=", "x=a\nb"] {
            assert!(bad.parse::<RequiredHeader>().is_err(), "{bad:?}");
        }
        let header: RequiredHeader = "X-Key=a=b".parse().unwrap();
        assert!(!format!("{header:?}").contains("a=b"));
        let mut headers = HeaderMap::new();
        assert!(!header.is_in(&headers));
        headers.append("x-key", HeaderValue::from_static("a=c"));
        assert!(!header.is_in(&headers));
        headers.append("x-key", HeaderValue::from_static("a=b"));
        assert!(header.is_in(&headers));
    }
}
