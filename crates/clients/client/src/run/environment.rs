//! Sorts the variables of a call into those that the cluster stores and secrets, and refuses a call
//! that would store the value of a secret. No message has a value.

use std::{collections::BTreeMap, env, path::Path};

use anyhow::Context as _;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bbb_platform::{is_masked_name, is_secret_name, names::SECRET_VALUES_BASE64};
use http::{HeaderMap, HeaderValue};

use super::Args;
use crate::warn;

/// The web UI searches text for a value from this length on. A shorter one, such as the `4096` of
/// `MAX_TOKENS`, would match ordinary words.
const MIN_SECRET_BYTES: usize = 8;

/// A shorter run of letters is a word, such as the password `postgres` of a test's database.
const MIN_RANDOM_LETTERS: usize = 16;

/// The variables that the caller gives to the command.
pub(super) struct Environment {
    pub(super) stored: BTreeMap<String, String>,
    secrets: BTreeMap<String, String>,
}

impl Environment {
    pub(super) fn of(args: &Args) -> anyhow::Result<Self> {
        let mut stored = BTreeMap::new();
        for variable in &args.env {
            let (name, value) = match variable.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (&**variable, env::var(variable).ok()),
            };
            let value = value.with_context(|| format!("--env={name}: it is unset or not UTF-8"))?;
            stored.insert(name.to_owned(), value);
        }
        let mut secrets = BTreeMap::new();
        for name in &args.secret {
            // The text is not repeated, because it may hold the value.
            anyhow::ensure!(is_secret_name(name), "--secret takes only the name of a variable");
            let value = env::var(name).ok().filter(|value| !value.trim().is_empty());
            let value = value.with_context(|| format!("--secret={name}: it is unset or empty"))?;
            stored.remove(name);
            secrets.insert(name.clone(), value);
        }
        let is_secret = |name: &String, value: &mut String| {
            is_masked_name(name) && value.trim().len() >= MIN_SECRET_BYTES
        };
        for (name, value) in stored.extract_if(.., is_secret) {
            anyhow::ensure!(
                is_secret_name(&name),
                "--env={name} is a secret by its name, which may then have only letters, digits and _"
            );
            warn(&format!("--env={name} is sent as a secret, because of its name"));
            secrets.insert(name, value);
        }
        let environment = Self { stored, secrets };
        environment.refuse_stored_secrets(args)?;
        Ok(environment)
    }

    pub(super) fn secret_names(&self) -> Vec<&str> {
        self.secrets.keys().map(String::as_str).collect()
    }

    /// The headers with the values of the secrets.
    pub(super) fn secret_headers(&self) -> anyhow::Result<HeaderMap> {
        let mut headers = HeaderMap::new();
        for (name, value) in &self.secrets {
            let encoded = STANDARD.encode(format!("{name}={value}"));
            let header = HeaderValue::try_from(format!("{SECRET_VALUES_BASE64}={encoded}"))?;
            headers.append("x-buildbuddy-platform", header);
        }
        Ok(headers)
    }

    /// The caller's shell may have expanded any of its variables, also one that no flag names.
    fn refuse_stored_secrets(&self, args: &Args) -> anyhow::Result<()> {
        let own = env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let masked = own.filter(|(name, _)| is_masked_name(name));
        for (name, value) in self.secrets.clone().into_iter().chain(masked) {
            let value = value.trim();
            let has_value = |text: &String| text.contains(value);
            let place = if args.command.iter().any(has_value) {
                "the command".to_owned()
            } else if args.warm.iter().any(has_value) {
                "--warm".to_owned()
            } else if let Some((other, _)) = self.stored.iter().find(|(_, text)| has_value(text)) {
                format!("--env={other}")
            } else {
                continue;
            };
            anyhow::ensure!(
                is_ordinary_text(value),
                "{place} contains the value of {name}, and the cluster would store it; give \
                 --secret={name}, and let a shell in the runner expand it, as in sh -c '… \"${name}\"'. \
                 If {name} is no secret, start run without it, as with env -u {name}"
            );
        }
        Ok(())
    }
}

/// Whether a command may well contain this text without having it from a secret.
fn is_ordinary_text(value: &str) -> bool {
    let is_word = value.len() < MIN_RANDOM_LETTERS && value.chars().all(char::is_alphabetic);
    // A variable such as `TOKEN_FILE` or `SSH_AUTH_SOCK` only says where a secret is.
    value.len() < MIN_SECRET_BYTES || is_word || Path::new(value).exists()
}
