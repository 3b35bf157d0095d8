//! Hides values that look like secrets in the actions and diffs that this crate returns. This
//! guards against showing them by accident: the CAS has them in clear.

use std::sync::Arc;

use bbb_build_events::{Redaction, Redactor};
use bbb_reapi::Command;

/// What is shown in place of a secret.
pub const MASK: &str = "<redacted>";

/// The `rules`, which also mask the values of the secret ones among `variables` wherever they
/// stand.
pub fn with_secret_values<'a>(
    rules: &Arc<Redaction>,
    variables: impl IntoIterator<Item = &'a (String, String)>,
) -> Arc<Redaction> {
    // `Redaction::text` returns `Some` only if it masks something, so this asks whether the name
    // marks a secret.
    let is_secret = |(name, _): &&(String, String)| rules.text(&format!("{name}=value")).is_some();
    let mut rules = Redaction::clone(rules);
    for spelling in variables.into_iter().filter(is_secret).flat_map(|(_, it)| spellings(it)) {
        if !rules.secrets.contains(&spelling) {
            rules.secrets.push(spelling);
        }
    }
    Arc::new(rules)
}

/// A value as it is printed, and as the writers of `test.xml` escape it.
fn spellings(value: &str) -> Vec<String> {
    let value = value.trim_start_matches("Bearer ").trim_start_matches("Basic ");
    let in_text = value.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let in_attribute = in_text.replace('"', "&quot;");
    let with_apostrophe = ["&apos;", "&#39;", "&#x27;"].map(|it| in_attribute.replace('\'', it));
    let of_go = in_text.replace('"', "&#34;").replace('\'', "&#39;");
    [value.to_owned(), in_text, in_attribute, of_go].into_iter().chain(with_apostrophe).collect()
}

/// Masks the text of some commands, by the rules for build events.
pub(crate) struct Masker(Redactor);

impl Masker {
    pub(crate) fn new(commands: &[&Command], rules: &Arc<Redaction>) -> Self {
        let variables = commands.iter().flat_map(|command| &command.environment);
        let variables = variables.map(|(name, value)| (name.as_str(), value.as_str()));
        Self(Redactor::with_environment(rules, variables))
    }

    pub(crate) fn variable(&self, name: &str, value: &str) -> String {
        if self.0.hides(name, value) { MASK } else { value }.to_owned()
    }

    /// Also applies the stricter rules for platform properties. Variables are exempt from those
    /// rules, which would hide harmless names such as `PWD`.
    pub(crate) fn property(&self, name: &str, value: &str) -> String {
        if bbb_platform::redacted(name, value) == value {
            self.variable(name, value)
        } else {
            MASK.to_owned()
        }
    }

    pub(crate) fn arguments(&self, arguments: &[String]) -> Vec<String> {
        self.0.command(arguments)
    }
}
