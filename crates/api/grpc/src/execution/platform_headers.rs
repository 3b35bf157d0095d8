//! Parses platform properties in the headers of a request, as BuildBuddy's clients send them:
//! `x-buildbuddy-platform.NAME: VALUE` or `x-buildbuddy-platform: NAME=VALUE`.
//!
//! Each is obeyed, refused, or logged as ignored; [`Override`] decides. No error or log line has a
//! value, which may be secret.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use bbb_platform::{
    ActionOptions, Override,
    names::{REGISTRY_PASSWORD, REGISTRY_USERNAME, SECRET_VALUES, SECRET_VALUES_BASE64},
    overridden,
};
use bbb_reapi::{Invalid, Properties};
use bbb_scheduler::RegistryCredentials;
use bbb_sync::lock;
use http::HeaderMap;

use super::secret_headers::SentSecrets;

const HEADER: &str = "x-buildbuddy-platform";

/// The longest value. Nodes hold registry credentials until the action ends. Tokens of cloud
/// registries have about 2 KiB.
const MAX_VALUE_BYTES: usize = 8 << 10;

/// How much of a name an error repeats.
const MAX_QUOTED_BYTES: usize = 100;

/// The properties in the headers of one request.
#[derive(Default)]
pub(super) struct PlatformHeaders {
    /// By their names in lowercase.
    properties: BTreeMap<String, String>,
    pub(super) secrets: SentSecrets,
}

/// The ignored properties that have been logged. Bounded by the table of properties.
#[derive(Debug, Default)]
pub(super) struct LoggedHeaders(Mutex<BTreeSet<&'static str>>);

/// The registry credentials in the headers of a request.
///
/// # Errors
/// If a header with a platform property is too long, not UTF-8, or malformed.
pub fn registry_credentials(
    headers: &HeaderMap,
) -> Result<Option<Arc<RegistryCredentials>>, Invalid> {
    Ok(PlatformHeaders::parse(headers)?.registry_credentials())
}

impl PlatformHeaders {
    /// As on BuildBuddy, the last value of a name counts, and `NAME=VALUE` wins over the other
    /// form.
    pub(super) fn parse(headers: &HeaderMap) -> Result<Self, Invalid> {
        let named = headers.iter().filter_map(|(header, value)| {
            Some((Some(header.as_str().strip_prefix(HEADER)?.strip_prefix('.')?), value))
        });
        let pairs = headers.get_all(HEADER).iter().map(|value| (None, value));
        let mut parsed = Self::default();
        for (name, value) in named.chain(pairs) {
            let text = str::from_utf8(value.as_bytes()).ok();
            let Some(text) = text.filter(|text| text.len() <= MAX_VALUE_BYTES) else {
                let what = format!("must be text of at most {MAX_VALUE_BYTES} bytes");
                return Err(Invalid::new(name.map_or(HEADER.to_owned(), header_name), what));
            };
            let pair = name.map(|name| (name, text)).or_else(|| text.split_once('='));
            let (name, value) = pair.ok_or_else(|| Invalid::new(HEADER, "must be NAME=VALUE"))?;
            let name = name.trim().to_ascii_lowercase();
            let invalid = |what| Invalid::new(header_name(&name), what);
            match name.as_str() {
                SECRET_VALUES => parsed.secrets.add_unencoded(value).map_err(invalid)?,
                SECRET_VALUES_BASE64 => parsed.secrets.add_base64(value).map_err(invalid)?,
                _ => drop(parsed.properties.insert(name, value.trim().to_owned())),
            }
        }
        Ok(parsed)
    }

    pub(super) fn registry_credentials(&self) -> Option<Arc<RegistryCredentials>> {
        let [username, password] = [REGISTRY_USERNAME, REGISTRY_PASSWORD]
            .map(|name| self.properties.get(name).cloned().unwrap_or_default());
        let is_given = !username.is_empty() || !password.is_empty();
        is_given.then(|| Arc::new(RegistryCredentials { username, password }))
    }

    /// Whether a header's validity depends on the action's own properties, so that the action must
    /// be loaded to check it.
    pub(super) fn may_be_refused(&self) -> bool {
        let is_credential = |name: &str| matches!(name, REGISTRY_USERNAME | REGISTRY_PASSWORD);
        self.properties.iter().any(|(name, value)| {
            !is_credential(name)
                && matches!(Override::of(name, value, &[]), Override::Refused | Override::Satisfied)
        })
    }

    /// The options of an action with the properties `action_properties` and these headers.
    pub(super) fn options(
        &self,
        action_properties: &Properties,
        logged: &LoggedHeaders,
    ) -> Result<ActionOptions, Invalid> {
        let mut options = action_properties.options()?;
        if self.properties.is_empty() {
            return Ok(options);
        }
        let mut properties: Vec<_> = action_properties
            .iter()
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        for (name, value) in &self.properties {
            match Override::of(name, value, &properties) {
                Override::Satisfied => {}
                Override::Obeyed => {
                    properties = overridden(&properties, name, value);
                    options = ActionOptions::parse(&properties)
                        .map_err(|error| Invalid::new(header_name(name), error.what))?;
                }
                Override::Ignored(property) => {
                    if lock(&logged.0).insert(property) {
                        tracing::info!(
                            property,
                            "Ignoring a platform property in a header, which has no effect here"
                        );
                    }
                }
                Override::Refused => {
                    let what = "could change the result, but a header is not in the key under which that is cached; \
                                give the action this platform property instead (Bazel: exec_properties or \
                                --remote_default_exec_properties), variables by --action_env, and secrets by env-secrets";
                    return Err(Invalid::new(header_name(name), what));
                }
            }
        }
        Ok(options)
    }
}

fn header_name(property: &str) -> String {
    format!("{HEADER}.{}", &property[..property.floor_char_boundary(MAX_QUOTED_BYTES)])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let parsed = |(name, value): &(&str, &str)| (name.parse().unwrap(), value.parse().unwrap());
        pairs.iter().map(parsed).collect()
    }

    #[test]
    fn reads_a_login_from_both_forms() {
        let login = registry_credentials(&headers(&[
            ("x-buildbuddy-platform", "Container-Registry-Password=a=b"),
            ("x-buildbuddy-platform.container-registry-password", "loses"),
            ("x-buildbuddy-platform.container-registry-username", "loses"),
            ("x-buildbuddy-platform.container-registry-username", "me"),
        ]));
        let expected = RegistryCredentials { username: "me".into(), password: "a=b".into() };
        assert_eq!(login.unwrap(), Some(expected.into()));
        assert_eq!(
            registry_credentials(&headers(&[("x-buildbuddy-platforms", "a")])).unwrap(),
            None
        );
    }

    #[test]
    fn refuses_malformed_headers_without_quoting_them() {
        let long = "hunter".repeat(2000);
        for header in [("x-buildbuddy-platform", "hunter"), ("x-buildbuddy-platform.a", &long)] {
            let error = registry_credentials(&headers(&[header])).unwrap_err().to_string();
            assert!(error.contains(header.0) && !error.contains("hunter"), "{error}");
        }
    }
}
