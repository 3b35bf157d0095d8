//! Hides values that look like secrets in the actions and diffs that this crate returns. This
//! guards against showing them by accident: the CAS has them in clear.

use std::sync::Arc;

use bbb_build_events::{Redaction, Redactor};
use bbb_reapi::Command;

/// What is shown in place of a secret.
pub const MASK: &str = "<redacted>";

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
