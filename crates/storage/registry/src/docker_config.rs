//! Reads the operator's registry credentials (`--registry_config`) from Docker's `config.json` or
//! Podman's `auth.json`. It holds logins in `auths`, or names credential helpers.

use std::{
    collections::BTreeMap,
    fmt,
    fs::File,
    io::{self, Read as _},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use bbb_sync::{lock, with_causes};
use serde::Deserialize as _;
use serde_json::{Map, Value};

use crate::{
    PullCredentials,
    credential_helper::{HelperQuery, MAX_SERVER_BYTES},
    reference::{DOCKER_HUB, RegistryHost, is_within},
};

const MAX_FILE_BYTES: u64 = 1 << 20;

/// The address under which `docker login` stores the login for Docker Hub.
const DOCKER_HUB_LOGIN: &str = "https://index.docker.io/v1/";

/// A credentials file. It is read again before each use, because tokens such as ECR's last only
/// hours. Cheap to clone.
#[derive(Clone)]
pub struct DockerConfig(Arc<ConfigFile>);

struct ConfigFile {
    path: PathBuf,
    state: Mutex<LastRead>,
}

struct LastRead {
    /// From the last valid version of the file.
    auths: Arc<DockerAuths>,
    /// Whether the last read failed, which has been logged.
    is_broken: bool,
}

/// The content of a `config.json`.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct DockerAuths {
    entries: Vec<AuthEntry>,
    /// `credHelpers`. An empty name exempts the registry from `credsStore`.
    helpers: Vec<(RegistryHost, HelperQuery)>,
    /// `credsStore`, the helper for all other registries. Empty if there is none.
    store: String,
    warnings: Vec<String>,
}

/// A login in `auths`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AuthEntry {
    registry: RegistryHost,
    /// The repository prefix that the credentials apply to; empty for all.
    pub(crate) prefix: String,
    pub(crate) credentials: PullCredentials,
}

/// Why a `config.json` is unusable. No message quotes a value.
#[derive(Debug, thiserror::Error)]
pub enum DockerConfigError {
    /// The file cannot be read.
    #[error("cannot read the file: {0}")]
    Unreadable(io::Error),
    /// The file is too large to be a `config.json`.
    #[error("the file is larger than {MAX_FILE_BYTES} bytes")]
    TooLarge,
    /// The file has a syntax error at this line and column.
    #[error("the file is not JSON at line {0}, column {1}")]
    Syntax(usize, usize),
    /// The JSON has another shape.
    #[error(r#"the file must have the form {{"auths": {{"HOST": {{"auth": "BASE64"}}}}}}"#)]
    Shape,
    /// The entry of this registry is malformed.
    #[error(
        r#"the login for {0} needs "auth" with USER:PASSWORD in base64, or "username" and "password""#
    )]
    Entry(String),
}

impl DockerConfig {
    /// Reads the file for the first time. Blocks.
    ///
    /// # Errors
    /// If it is unreadable or malformed. The message does not name the file.
    pub fn load(path: impl Into<PathBuf>) -> Result<Self, DockerConfigError> {
        let path = path.into();
        let state = LastRead { auths: Arc::new(read(&path)?), is_broken: false };
        Ok(Self(Arc::new(ConfigFile { path, state: Mutex::new(state) })))
    }

    /// The file, which actions must not see.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Logs the parts of the file that are ignored, each with its remedy.
    pub(crate) fn log_warnings(&self) {
        for what in &lock(&self.0.state).auths.warnings {
            tracing::warn!(
                id = "registry_config_ignored", path = %self.0.path.display(), what,
                "Ignoring a part of --registry_config"
            );
        }
    }

    /// The file's current credentials, or the previous ones while it is missing or half written.
    pub(crate) async fn auths(&self) -> Arc<DockerAuths> {
        let config = self.clone();
        // If the runtime is stopping, the previous credentials are used.
        let _ = bbb_sync::spawn_blocking(move || config.reload()).await;
        Arc::clone(&lock(&self.0.state).auths)
    }

    fn reload(&self) {
        let auths = read(&self.0.path);
        let mut state = lock(&self.0.state);
        let was_broken = std::mem::replace(&mut state.is_broken, auths.is_err());
        let path = self.0.path.display();
        match auths {
            Ok(auths) if auths == *state.auths => {}
            Ok(auths) => {
                tracing::info!(%path, logins = auths.entries.len(), "Reloaded --registry_config");
                state.auths = Arc::new(auths);
                drop(state);
                self.log_warnings();
            }
            Err(_) if was_broken => {}
            Err(error) => {
                let error = with_causes(&error);
                tracing::warn!(
                    id = "registry_config_reload_failed", %path, error,
                    "Failed to reload --registry_config; using the previous logins. Fix the file"
                );
            }
        }
    }
}

impl fmt::Debug for DockerConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DockerConfig").field(&self.0.path).finish()
    }
}

impl DockerAuths {
    /// Parses the bytes of a `config.json`, in UTF-8 or UTF-16.
    ///
    /// # Errors
    /// If they are malformed.
    pub fn parse(bytes: &[u8]) -> Result<Self, DockerConfigError> {
        let json: Value = serde_json::from_str(&bbb_textfile::decode(bytes))
            .map_err(|error| DockerConfigError::Syntax(error.line(), error.column()))?;
        let json = json.as_object().ok_or(DockerConfigError::Shape)?;
        let mut parsed = Self::default();
        parsed.add_helpers(json);
        match json.get("auths") {
            Some(Value::Object(auths)) => {
                auths.iter().try_for_each(|(key, entry)| parsed.add(key, entry))?;
            }
            Some(_) => return Err(DockerConfigError::Shape),
            None if !parsed.helpers.is_empty() || !parsed.store.is_empty() => {}
            None => {
                parsed.warnings.push("the file has no logins; add auths or credHelpers".to_owned());
            }
        }
        Ok(parsed)
    }

    /// The most specific login for a repository.
    pub(crate) fn find(&self, registry: &RegistryHost, repository: &str) -> Option<&AuthEntry> {
        let matching = self
            .entries
            .iter()
            .filter(|entry| entry.registry == *registry && is_within(repository, &entry.prefix));
        matching.min_by_key(|entry| std::cmp::Reverse(entry.prefix.len()))
    }

    /// What to ask which helper for the credentials of `registry`.
    pub(crate) fn helper(&self, registry: &RegistryHost) -> Option<HelperQuery> {
        let named = self.helpers.iter().find(|(host, _)| host == registry);
        let query = named.map(|(_, query)| query.clone()).unwrap_or_else(|| {
            let host = registry.to_string();
            let server = if host == DOCKER_HUB { DOCKER_HUB_LOGIN.to_owned() } else { host };
            HelperQuery { helper: self.store.clone(), server, expects_login: false }
        });
        Some(query).filter(|query| !query.helper.is_empty())
    }

    /// A malformed helper is only a warning, because the logins in `auths` work without it.
    fn add_helpers(&mut self, json: &Map<String, Value>) {
        match Option::<String>::deserialize(json.get("credsStore").unwrap_or(&Value::Null)) {
            Ok(store) => self.store = store.unwrap_or_default(),
            Err(_) => self.warnings.push("credsStore is not a name; write one like pass".into()),
        }
        let usage = r#"credHelpers is malformed; write {"HOST": "NAME"}"#;
        let helpers = json.get("credHelpers").unwrap_or(&Value::Null);
        let Ok(helpers) = Option::<BTreeMap<String, String>>::deserialize(helpers) else {
            return self.warnings.push(usage.to_owned());
        };
        for (server, helper) in helpers.unwrap_or_default() {
            match parse_key(&server).filter(|_| server.len() <= MAX_SERVER_BYTES) {
                Some((registry, "")) => {
                    self.helpers
                        .push((registry, HelperQuery { helper, server, expects_login: true }));
                }
                _ => self.warnings.push(usage.to_owned()),
            }
        }
    }

    fn add(&mut self, key: &str, entry: &Value) -> Result<(), DockerConfigError> {
        let Some((registry, prefix)) = parse_key(key) else {
            self.warnings.push("a key in auths names no registry; write a host or URL".to_owned());
            return Ok(());
        };
        let malformed = || DockerConfigError::Entry(registry.to_string());
        let entry = entry.as_object().ok_or_else(malformed)?;
        let text = |name| entry.get(name).and_then(Value::as_str).filter(|text| !text.is_empty());
        if text("identitytoken").or(text("registrytoken")).is_some() {
            self.warnings.push(format!(
                "{registry}: identitytoken and registrytoken are not supported; use a password"
            ));
            return Ok(());
        }
        let credentials = match (text("auth"), text("username"), text("password")) {
            (Some(auth), ..) => decode_auth(auth).ok_or_else(malformed)?,
            (None, Some(username), Some(password)) => {
                PullCredentials { username: username.to_owned(), password: password.to_owned() }
            }
            // `docker login` writes an empty entry when a helper has the secret.
            (None, None, None) => return Ok(()),
            (None, ..) => return Err(malformed()),
        };
        self.entries.push(AuthEntry { registry, prefix: prefix.to_owned(), credentials });
        Ok(())
    }
}

/// Splits a key of `auths` into registry and repository prefix. The path of a URL means nothing.
fn parse_key(key: &str) -> Option<(RegistryHost, &str)> {
    let of_url = key.strip_prefix("https://").or_else(|| key.strip_prefix("http://"));
    let name = of_url.unwrap_or(key).trim_end_matches('/');
    let (host, path) = name.split_once('/').unwrap_or((name, ""));
    // Docker Desktop keeps the tokens of its own session under these paths of Docker Hub's URL.
    if matches!(path, "v1/access-token" | "v1/refresh-token") {
        return None;
    }
    let prefix = if of_url.is_some() || matches!(path, "v1" | "v2") { "" } else { path };
    Some((RegistryHost::parse(host)?, prefix))
}

/// Decodes `USER:PASSWORD`. Tolerates the line breaks that `echo` and `base64` add.
fn decode_auth(auth: &str) -> Option<PullCredentials> {
    let auth: String = auth.split_ascii_whitespace().collect();
    let pair = String::from_utf8(STANDARD_NO_PAD.decode(auth.trim_end_matches('=')).ok()?).ok()?;
    let (username, password) = pair.trim_end_matches(['\r', '\n']).split_once(':')?;
    Some(PullCredentials { username: username.to_owned(), password: password.to_owned() })
}

fn read(path: &Path) -> Result<DockerAuths, DockerConfigError> {
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
    if read.map_err(DockerConfigError::Unreadable)? as u64 > MAX_FILE_BYTES {
        return Err(DockerConfigError::TooLarge);
    }
    DockerAuths::parse(&bytes)
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::STANDARD;
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn found(auths: &DockerAuths, registry: &str, repository: &str) -> Option<String> {
        let credentials =
            &auths.find(&RegistryHost::parse(registry).unwrap(), repository)?.credentials;
        Some(format!("{} {}", credentials.username, credentials.password))
    }

    #[test]
    fn reads_files_as_tools_and_people_write_them() {
        let json = json!({"credsStore": "desktop", "auths": {
            "https://index.docker.io/v1/": {"auth": STANDARD.encode("hub:a:b\n")},
            "https://index.docker.io/v1/access-token": {"auth": STANDARD.encode("other:x")},
            "Quay.io": {"username": "all", "password": "c", "auth": ""},
            "quay.io/team": {"username": "team", "password": "d"},
            "helper.io": {},
            "azure.io": {"auth": STANDARD.encode("0:"), "identitytoken": "secret"},
        }});
        let text = format!("\u{feff}{json:#}\r\n");
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), &utf16] {
            let auths = DockerAuths::parse(bytes).unwrap();
            assert_eq!(found(&auths, "docker.io", "library/a").unwrap(), "hub a:b");
            assert_eq!(found(&auths, "quay.io", "team/a").unwrap(), "team d");
            assert_eq!(found(&auths, "quay.io", "teams/a").unwrap(), "all c");
            for registry in ["helper.io", "azure.io", "quay.io:444"] {
                assert_eq!(found(&auths, registry, "a"), None);
            }
            let warnings = auths.warnings.join("\n");
            assert!(warnings.contains("azure.io: identitytoken"), "{warnings}");
        }
    }

    #[test]
    fn a_registry_has_its_own_helper_or_else_the_store() {
        let json = json!({"credsStore": "pass", "credHelpers": {"A.io": "ecr-login", "b.io": ""}});
        let auths = DockerAuths::parse(json.to_string().as_bytes()).unwrap();
        let asked = ["a.io", "b.io", "c.io:5000", "docker.io"].map(|host| {
            let query = auths.helper(&RegistryHost::parse(host).unwrap());
            query.map(|it| format!("{} {}", it.helper, it.server)).unwrap_or_default()
        });
        assert_eq!(
            asked,
            ["ecr-login A.io", "", "pass c.io:5000", "pass https://index.docker.io/v1/"]
        );
        assert!(auths.warnings.is_empty());
    }

    #[test]
    fn a_malformed_helper_is_only_a_warning() {
        for (key, value) in
            [("credsStore", "5"), ("credHelpers", "[]"), ("credHelpers", r#"{"a.io/b": "c"}"#)]
        {
            let text = format!(r#"{{"auths": {{}}, "{key}": {value}}}"#);
            let auths = DockerAuths::parse(text.as_bytes()).unwrap();
            assert!(auths.warnings.concat().contains(key), "{text}");
            assert_eq!(auths.helper(&RegistryHost::parse("a.io").unwrap()), None);
        }
    }

    #[test]
    fn errors_name_the_place_but_no_secret() {
        for (text, expected) in [
            ("{\n\"auths\": secret}", "not JSON at line 2"),
            (r#""secret""#, "must have the form"),
            (r#"{"auths": ["secret"]}"#, "must have the form"),
            (r#"{"auths": {"a.io": "secret"}}"#, "login for a.io needs"),
            (r#"{"auths": {"a.io": {"auth": "me:secret"}}}"#, "login for a.io needs"),
            (r#"{"auths": {"a.io": {"password": "secret"}}}"#, "login for a.io needs"),
        ] {
            let error = DockerAuths::parse(text.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("secret"), "{text}: {error}");
        }
    }

    proptest! {
        #[test]
        fn any_login_survives(username in "[^:]{1,8}", password in "[^\r\n]{1,20}") {
            let auth = STANDARD.encode(format!("{username}:{password}"));
            let text = json!({"auths": {"a.io": {"auth": auth}}}).to_string();
            let auths = DockerAuths::parse(text.as_bytes()).unwrap();
            prop_assert_eq!(found(&auths, "a.io", "b"), Some(format!("{username} {password}")));
        }
    }
}
