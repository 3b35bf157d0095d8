//! Decides what a client may do, from its headers and the name in its certificate, and logs refusals.

use std::{fmt, str::FromStr};

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use bbb_port::{client, health, status::is_grpc};
use bbb_sync::Throttle;
use bbb_telemetry::Client;
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode};
use subtle::ConstantTimeEq as _;

use crate::{
    build_events,
    methods::{Method, Role},
    status::{permission_denied, unauthenticated},
    wire::refuse,
};

/// Who may read and who may write. The default lets everybody do everything.
///
/// With rules for both headers and certificates, a client gets the lesser of its two roles.
#[derive(Clone, Debug, Default)]
pub struct AccessRules {
    /// A client with one of these headers may write. If there is none, headers do not matter.
    pub writers: Vec<RequiredHeader>,
    /// A client with one of these headers may read.
    pub readers: Vec<RequiredHeader>,
    /// Whether a client without a valid header may read.
    pub anonymous_reads: bool,
    /// The common names of the certificates that may write; a name may end in `*`. If there is none, all may.
    pub certificate_writers: Vec<String>,
}

impl AccessRules {
    pub(crate) fn allow_all(&self) -> bool {
        self.writers.is_empty() && self.certificate_writers.is_empty()
    }

    fn role(&self, headers: &HeaderMap, client: &Client) -> Role {
        let has_one_of = |known: &[RequiredHeader]| known.iter().any(|one| one.is_in(headers));
        let by_header = if self.writers.is_empty() || has_one_of(&self.writers) {
            Role::Writer
        } else if self.anonymous_reads || has_one_of(&self.readers) {
            Role::Reader
        } else {
            Role::Anyone
        };
        let names_client =
            |pattern: &String| match (&client.certificate_name, pattern.strip_suffix('*')) {
                (Some(name), Some(prefix)) => name.starts_with(prefix),
                (Some(name), None) => **name == **pattern,
                (None, _) => false,
            };
        if self.certificate_writers.is_empty() || self.certificate_writers.iter().any(names_client)
        {
            by_header
        } else {
            by_header.min(Role::Reader)
        }
    }
}

/// Applies the rules to requests.
pub(crate) struct AccessCheck {
    rules: AccessRules,
    /// One for each role that can be refused, so that anonymous noise does not hide the attempts of readers.
    audit: [Throttle; 2],
}

impl AccessCheck {
    pub(crate) fn new(rules: AccessRules) -> Self {
        Self { rules, audit: Default::default() }
    }

    /// Returns the refusal of a request, or adds the client's [`Role`] to its extensions.
    pub(crate) fn refusal(&self, request: &mut Request<Body>) -> Option<Response> {
        let client = client::of(request.headers(), request.extensions());
        let role = self.rules.role(request.headers(), &client);
        if role >= needed_role(request) {
            request.extensions_mut().insert(role);
            return None;
        }
        let path = request.uri().path();
        let reason = self.reason(role, request);
        if let Some(left_out) = self.audit[role as usize].admit() {
            tracing::info!(%client, path, reason, left_out, "Refused a call");
        }
        Some(match (is_grpc(request.headers()), role) {
            (true, Role::Anyone) => refuse(unauthenticated(reason)),
            (true, _) => refuse(permission_denied(reason)),
            (false, Role::Anyone) => (StatusCode::UNAUTHORIZED, reason + "\n").into_response(),
            (false, _) => (StatusCode::FORBIDDEN, reason + "\n").into_response(),
        })
    }

    fn reason(&self, role: Role, request: &Request<Body>) -> String {
        let Some(header) = self.rules.writers.first().filter(|_| role == Role::Anyone) else {
            return format!("this client may only read the cache; {}", advice_to_reader(request));
        };
        let name = &header.name;
        let advice = if !is_grpc(request.headers()) {
            format!("with curl: -H '{name}: VALUE'; with buildbuildbuild: --header={name}=VALUE")
        } else if request.uri().path().contains(build_events::NAME) {
            format!(
                "with Bazel: --bes_header={name}=VALUE; Bazel 4 lacks that, so drop its --bes_backend"
            )
        } else {
            format!("with Bazel: --remote_header={name}=VALUE")
        };
        format!("the required header {name} is missing or wrong; {advice}")
    }
}

fn advice_to_reader(request: &Request<Body>) -> &'static str {
    // Bazel uploads the files that build events name even with --noremote_upload_local_results.
    if crate::request_metadata::of(request.headers()).action_id == "bes-upload" {
        "with Bazel: --experimental_build_event_upload_strategy=local keeps the files of build events on the client"
    } else {
        "with Bazel: --remote_cache instead of --remote_executor, --noremote_upload_local_results, \
         and with --bes_backend also --experimental_build_event_upload_strategy=local"
    }
}

/// A method that is not listed needs the highest role, so that a new one is safe by default.
fn needed_role(request: &Request<Body>) -> Role {
    match Method::at(request.uri().path()) {
        Some(method) => method.needs,
        None if request.uri().path() == health::PATH => Role::Anyone,
        None if request.method().is_safe() => Role::Reader,
        None => Role::Writer,
    }
}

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

    #[test]
    fn a_client_gets_the_lesser_of_its_roles() {
        let rules = AccessRules {
            writers: vec!["x-key=old".parse().unwrap(), "x-key=new".parse().unwrap()],
            readers: vec!["x-key=look".parse().unwrap()],
            anonymous_reads: false,
            certificate_writers: vec!["ci-*".to_owned(), "admin".to_owned()],
        };
        for (value, name, role) in [
            ("old", Some("ci-7"), Role::Writer),
            ("new", Some("admin"), Role::Writer),
            ("new", Some("admin2"), Role::Reader),
            ("new", None, Role::Reader),
            ("look", Some("admin"), Role::Reader),
            ("wrong", Some("admin"), Role::Anyone),
        ] {
            let headers =
                HeaderMap::from_iter([("x-key".parse().unwrap(), value.parse().unwrap())]);
            let client = Client { certificate_name: name.map(Into::into), ..Client::default() };
            assert_eq!(rules.role(&headers, &client), role, "{value} {name:?}");
        }
    }
}
