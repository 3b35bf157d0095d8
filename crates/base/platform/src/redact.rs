//! Keeps secrets in property values out of errors, logs, the web UI and metrics.

use crate::table::{Rule, Setting, rule};

const REDACTED: &str = "<redacted>";

/// An unknown property counts as secret if its name contains one of these, in any case.
pub(crate) const SECRET_WORDS: [&str; 11] = [
    "pass",
    "pwd",
    "secret",
    "token",
    "cred",
    "auth",
    "key",
    "cookie",
    "username",
    "env-var",
    "env-override",
];

/// The value as it may be printed: itself, or a placeholder if it may hold a secret.
pub fn redacted<'a>(name: &str, value: &'a str) -> &'a str {
    if may_hold_secret(name) || has_credentials(value) { REDACTED } else { value }
}

/// Whether the property `name` may have a secret as its value. For a known property, its rule in
/// the table of properties decides.
fn may_hold_secret(name: &str) -> bool {
    if let Some(rule) = rule(name) {
        // Three kinds are hidden: registry credentials; properties that edit the command, such as
        // `env-overrides`, which often carry tokens; and `env-secrets`, which should list only
        // names, but where people write `NAME=VALUE` by mistake.
        return matches!(
            rule,
            Rule::Credential | Rule::RefuseCommandEdit | Rule::Obey(Setting::Secrets)
        );
    }
    let name = name.to_ascii_lowercase();
    SECRET_WORDS.iter().any(|word| name.contains(word))
}

/// Recognises `user:password@host` and URLs with a query, which may hold a token. The `@` of
/// `image:tag@sha256:…` marks no credentials.
fn has_credentials(value: &str) -> bool {
    let value = value.rsplit_once("@sha256:").map_or(value, |(image, _)| image);
    let has_user = value.rsplit_once('@').is_some_and(|(user, _)| user.contains(':'));
    has_user || (value.contains("://") && value.contains('?'))
}
