//! The header that every client request must carry, where `--required_header` asks for one.

use std::{fmt, str::FromStr};

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode};
use subtle::ConstantTimeEq as _;

use crate::{build_events, health, services::is_grpc, status::unauthenticated, wire::refuse};

/// Services that need no header. Load balancers cannot send one, and reflection describes only public APIs.
const OPEN_SERVICES: [&str; 3] = [
    "/grpc.health.v1.Health/",
    "/grpc.reflection.v1.ServerReflection/",
    "/grpc.reflection.v1alpha.ServerReflection/",
];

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
    /// Whether `headers` has the required value. Compares in constant time.
    pub fn is_in(&self, headers: &HeaderMap) -> bool {
        let wanted = self.value.as_bytes();
        headers
            .get_all(&self.name)
            .iter()
            .fold(false, |found, value| found | bool::from(value.as_bytes().ct_eq(wanted)))
    }

    /// The response to a request that needs the header and lacks it.
    pub(crate) fn refusal(&self, request: &Request<Body>) -> Option<Response> {
        let path = request.uri().path();
        let is_open =
            path == health::PATH || OPEN_SERVICES.iter().any(|service| path.starts_with(service));
        if is_open || self.is_in(request.headers()) {
            return None;
        }
        let name = &self.name;
        let flag = if path.contains(build_events::NAME) { "bes_header" } else { "remote_header" };
        let what = format!(
            "the required header {name} is missing or wrong; with Bazel: \
             --{flag}={name}=VALUE"
        );
        Some(if is_grpc(request.headers()) {
            refuse(unauthenticated(what))
        } else {
            (StatusCode::UNAUTHORIZED, what + "\n").into_response()
        })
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
