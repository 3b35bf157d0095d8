//! Hides values that look like secrets. This guards against showing them by accident: the CAS has them in clear.

use std::sync::{Arc, LazyLock};

use bbb_events::Redaction;
use bbb_reapi::Command;
use regex::Regex;

/// What is shown in place of a secret.
pub const MASK: &str = "<redacted>";

/// Parts of the names of secret variables and properties.
const SECRET_NAMES: [&str; 9] =
    ["token", "secret", "pass", "key", "auth", "credential", "cookie", "private", "_pwd"];
/// Shorter secret values are not searched for in other text, where they would match by chance.
const MIN_SEARCHED_BYTES: usize = 6;
/// The most secret values that are searched for.
const MAX_SEARCHED: usize = 64;

/// Matches a secret in free text. The groups are the text around it.
#[expect(clippy::expect_used, reason = "the pattern is a constant that the tests compile")]
static SECRET_IN_TEXT: LazyLock<Regex> = LazyLock::new(|| {
    let name =
        r"(?i-u:token|secret|passw(?:or)?d|credentials?|(?:api|access|private|secret)[-_]?key)";
    let value = r#"(?:"[^"]*"|'[^']*'|[^ \t\n\x00"'&;]+)"#;
    let before = format!(
        r"{name}(?:=|: )|--[a-z_-]*{name}[ \x00]|(?i-u:bearer |authorization[:=] ?[a-z]+ )"
    );
    Regex::new(&format!(r"({before}){value}|(://)[^/ \n\x00]+(@)")).expect("a valid pattern")
});

/// Masks the text of some commands, by the rules here and those for build events.
pub(crate) struct Masker<'a> {
    secrets: Vec<&'a str>,
    rules: &'a Arc<Redaction>,
}

impl<'a> Masker<'a> {
    pub(crate) fn new(commands: &[&'a Command], rules: &'a Arc<Redaction>) -> Self {
        let variables = commands.iter().flat_map(|command| &command.environment);
        let secrets =
            variables.filter(|(name, value)| is_secret(name) && value.len() >= MIN_SEARCHED_BYTES);
        let mut secrets: Vec<_> =
            secrets.map(|(_, value)| value.as_str()).take(MAX_SEARCHED).collect();
        // A secret may contain a shorter one.
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        Self { secrets, rules }
    }

    /// The value of a variable or platform property.
    pub(crate) fn value(&self, name: &str, value: &str) -> String {
        if is_secret(name)
            || bbb_platform::redacted(name, value) != value
            || self.rules.text(&format!("{name}={value}")).is_some()
            || self.rules.text(value).is_some()
        {
            return MASK.to_owned();
        }
        self.text(value)
    }

    pub(crate) fn arguments(&self, arguments: &[String]) -> Vec<String> {
        // A secret can be the argument after its option. No argument contains NUL.
        self.text(&arguments.join("\0"))
            .split('\0')
            .map(|argument| self.rules.text(argument).unwrap_or_else(|| argument.to_owned()))
            .collect()
    }

    fn text(&self, text: &str) -> String {
        let text =
            self.secrets.iter().fold(text.to_owned(), |text, secret| text.replace(secret, MASK));
        SECRET_IN_TEXT.replace_all(&text, format!("${{1}}${{2}}{MASK}${{3}}")).into_owned()
    }
}

fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_NAMES.iter().any(|part| name.contains(part))
}
