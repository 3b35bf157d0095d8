//! Masks secrets in the text of blobs, such as logs, before a page shows it. Blobs are stored
//! unchanged, so the rules that redact build events are applied here when they are read.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use bbb_build_events::Redaction;
use bbb_digest::Digest;
use bbb_html::ansi::{self, Screen};
use bbb_store::Cas;

use crate::site::Site;

/// The redaction rules for one command's output.
#[derive(Clone, Default)]
pub(crate) struct Secrets(Arc<Redaction>);

impl Secrets {
    /// The rules of the node.
    pub(crate) fn of(site: &Site) -> Self {
        Self(Arc::clone(&site.redaction))
    }

    /// Adds the values of the action's secret environment variables, if its command can be read.
    pub(crate) async fn with_action_secrets(self, cas: &dyn Cas, action: Digest) -> Self {
        let Ok(action) = bbb_action_diff::read_action(cas, action).await else { return self };
        let Ok(command) = bbb_action_diff::read_command(cas, action.command).await else {
            return self;
        };
        self.with_secret_variables(
            command.environment.iter().map(|(name, value)| (&**name, &**value)),
        )
    }

    fn with_secret_variables<'a>(
        self,
        variables: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Self {
        // `Redaction::text` returns `Some` only if it masks something, so this asks whether the
        // name marks a secret.
        let is_secret = |(name, _): &(&str, &str)| self.0.text(&format!("{name}=value")).is_some();
        let mut rules = Redaction::clone(&self.0);
        rules.secrets.extend(variables.filter(is_secret).map(|(_, value)| value.to_owned()));
        Self(Arc::new(rules))
    }

    /// Equal if the same values are masked.
    pub(crate) fn fingerprint(&self) -> u64 {
        BuildHasherDefault::<DefaultHasher>::new().hash_one(&self.0.secrets)
    }

    pub(crate) fn text(&self, text: &str) -> String {
        self.0.text(text).unwrap_or_else(|| text.to_owned())
    }

    /// Redacts terminal output. Colours are dropped if an escape sequence splits a secret or its
    /// name.
    pub(crate) fn output(&self, output: &[u8]) -> String {
        let text = self.text(&String::from_utf8_lossy(output));
        if !text.contains('\x1b') {
            return text;
        }
        // An escape sequence can split a secret, so the text is checked again without them.
        let screen = ansi::parse(text.as_bytes());
        self.0.text(screen.text()).filter(|plain| plain != screen.text()).unwrap_or(text)
    }

    pub(crate) fn screen(&self, output: &[u8]) -> Screen {
        ansi::parse(self.output(output).as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_bare_values_of_the_action_and_secrets_between_colours() {
        let variables = [("API_TOKEN", "made-up-4242"), ("TMPDIR", "/tmp/folder")];
        let secrets = Secrets::default().with_secret_variables(variables.into_iter());
        let screen = secrets.screen(b"made-up-4242 in /tmp/folder\nPASSWORD=\x1b[1mother\x1b[0m");
        assert_eq!(screen.text(), "<redacted> in /tmp/folder\nPASSWORD=<redacted>\n");
        assert!(secrets.output(b"\x1b[1mTOKEN=a\x1b[0m").starts_with("\x1b[1m"));
    }
}
