//! Removes secrets from events before they are stored, and from all other text before a page shows
//! it. `docs/reference/redaction.md` states the rules.
//!
//! [`Redactor::redact_payload`] handles options and metadata, where names and values are known.
//! [`Redactor::text`] then sees every piece of text, so a new field is redacted by default.

mod assignment;
mod known;
#[cfg(test)]
mod tests;

use std::{
    borrow::Cow,
    ops::Range,
    str::FromStr,
    sync::{Arc, LazyLock, Mutex},
};

use bbb_digest::{Digest, Function};
use bbb_platform::is_masked_name;
use bbb_rows::fingerprint;
use bbb_sync::lock;
use regex::bytes::{Regex, RegexBuilder};

use self::assignment::{Assignment, AssignmentContext};
pub use self::known::KnownSecrets;
use crate::{
    model::{REDACTED, takes_arguments},
    origin,
    proto::{CommandLine, command_line::Section, event::Payload},
};

const MASK: &str = "<redacted>";

/// Variables whose values are kept, beside those that describe a build's origin.
const VISIBLE_VARIABLES: [&str; 10] =
    ["PATH", "PWD", "HOME", "SHELL", "LANG", "LC_ALL", "TZ", "CC", "CXX", "JAVA_HOME"];

/// Fields that identify things. A password such as `postgres` must not change a label.
const IDENTIFIERS: [&str; 6] = ["id", "label", "patterns", "name", "uri", "primary_output"];

/// How many secrets of a stream are looked for in its text.
const MAX_KNOWN_SECRETS: usize = 64;

/// The built-in patterns, each with the text that replaces its secret.
#[expect(clippy::expect_used, reason = "constant patterns, which the tests compile")]
static BUILT_IN: LazyLock<[(SecretPattern, &str); 5]> = LazyLock::new(|| {
    let tokens = concat!(
        r"\b(?:bbb_[0-9a-f]{64}|gh[pousr]_\w{36,}|github_pat_\w{22,}|glpat-[\w-]{20,}|xox[abprs]-[\w-]{10,}",
        r"|A[KS]IA[0-9A-Z]{16}\b|eyJ[\w-]{8,}\.eyJ[\w-]+\.[\w-]+)",
        r"|-----BEGIN [A-Z ]*PRIVATE KEY-----[^-]*",
    );
    // Must not match `//svc/authorization:lib` or `authorization::Check`.
    let header = concat!(
        r#"(?i)(?:^|[\s'"=\[])[\w-]*(?:authorization|api-key|-token)"?:"#,
        r#"(?: +"?|"|bearer |basic )(?P<secret>[^\r\n'"]+)"#,
    );
    let argument = concat!(
        r"(?i)(?:--[\w-]*(?:password|passwd|token|secret|api[_-]?key) +(?:--\w+_arg[= ])?",
        r#"|\bpassw(?:or)?d"?: +)"#,
        r"(?P<secret>'[^'\n]*'|[^\s-]\S*)",
    );
    // The value needs a digit, to spare messages such as `unexpected token: identifier`.
    let labelled = concat!(
        r#"(?i)(?:(?:token|secret|passw(?:or)?d|credentials?|(?:api|access|private)[-_]?key)"?: +"?"#,
        r#"|\bbearer )(?P<secret>[^\s'"]{3,}\d[^\s'"]*)"#,
    );
    // Credentials in a URL are removed without leaving a mask, so that a repository has the same
    // URL with and without credentials.
    let user = r#"://(?P<secret>[^/\s"]+@)"#;
    [(user, ""), (header, MASK), (argument, MASK), (labelled, MASK), (tokens, MASK)]
        .map(|(pattern, mask)| (pattern.parse().expect("a valid pattern"), mask))
});

/// What an operator adds to the built-in rules.
#[derive(Clone, Default)]
pub struct Redaction {
    /// Further patterns to remove (`--redact`).
    pub patterns: Vec<SecretPattern>,
    /// Further environment variables to keep, in any case; a final `*` matches the rest of a name
    /// (`--keep_env`).
    pub keep_env: Vec<String>,
    /// The node's own secrets, and those that [`Redaction::with_variables`] has added.
    pub secrets: KnownSecrets,
    /// The key of the fingerprints of variables.
    pub fingerprint_key: FingerprintKey,
}

/// A secret of the cluster, so that a reader cannot test guesses against a [`fingerprint`]. Clones
/// share it. Until it is set, values get a plain mask.
#[derive(Clone, Default)]
pub struct FingerprintKey(Arc<Mutex<Option<Digest>>>);

impl FingerprintKey {
    /// Derives the key from a random `secret`.
    pub fn set(&self, secret: &str) {
        *lock(&self.0) = Some(Digest::of(Function::Blake3, secret.as_bytes()));
    }

    /// The name is hashed too, so that the known value of another variable gives nothing away.
    fn mask(&self, name: &str, value: &str) -> String {
        let Some(key) = *lock(&self.0) else { return MASK.to_owned() };
        // BLAKE3 allows no length extension, so a prefix is a sound key.
        let hash = |text: &str| {
            Digest::of(Function::Blake3, &[key.hash(), text.as_bytes()].concat()).hex()
        };
        fingerprint::of(hash("").as_str(), hash(&format!("{name}={value}")).as_str())
    }
}

impl Redaction {
    /// Returns text from outside of an event stream without its secrets, or `None` if it has none.
    pub fn text(self: &Arc<Self>, text: &str) -> Option<String> {
        Redactor::new(self).text("", text)
    }

    /// These rules, which also mask the values of the secret ones among `variables` wherever they
    /// stand.
    pub fn with_variables<'a>(
        self: &Arc<Self>,
        variables: impl IntoIterator<Item = &'a (String, String)>,
    ) -> Arc<Self> {
        let mut rules = Self::clone(self);
        for (name, value) in variables {
            let is_secret = self.text(&format!("{name}=value")).is_some();
            if is_secret {
                rules.secrets.add(value);
            }
        }
        Arc::new(rules)
    }
}

/// A regular expression. Its group named `secret` is removed, or else the whole match.
#[derive(Clone, Debug)]
pub struct SecretPattern(Regex);

impl FromStr for SecretPattern {
    type Err = String;

    fn from_str(pattern: &str) -> Result<Self, String> {
        let regex = RegexBuilder::new(pattern).unicode(false).multi_line(true).build();
        let regex = regex.map_err(|error| error.to_string())?;
        if regex.is_match(b"") {
            return Err("the pattern matches empty text".into());
        }
        Ok(Self(regex))
    }
}

impl PartialEq for SecretPattern {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_str() == other.0.as_str()
    }
}

impl Eq for SecretPattern {}

impl SecretPattern {
    fn find(&self, text: &str) -> Vec<Range<usize>> {
        if !self.0.is_match(text.as_bytes()) {
            return Vec::new();
        }
        let matches = self.0.captures_iter(text.as_bytes());
        matches
            .filter_map(|groups| Some(groups.name("secret").or(groups.get(0))?.range()))
            .collect()
    }
}

/// Redacts the events of one stream, or the text of some commands.
#[derive(Clone)]
pub struct Redactor {
    rules: Arc<Redaction>,
    /// Those of the rules, and those seen in options.
    known: KnownSecrets,
}

impl Redactor {
    pub(crate) fn new(rules: &Arc<Redaction>) -> Self {
        Self { rules: Arc::clone(rules), known: rules.secrets.clone() }
    }

    /// A redactor that also removes the secret values of these environment variables, wherever they
    /// stand.
    pub fn with_environment<'a>(
        rules: &Arc<Redaction>,
        variables: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Self {
        let mut redactor = Self::new(rules);
        for (name, value) in variables {
            if redactor.is_secret(&Assignment::of_variable(name, value)) {
                redactor.remember_secret(value);
            }
        }
        redactor
    }

    /// Whether the value of a variable or property is a secret, or contains one.
    pub fn hides(&self, name: &str, value: &str) -> bool {
        self.is_secret(&Assignment::of_variable(name, value))
            || self.text("", &format!("{name}={value}")).is_some()
            || self.text("", value).is_some()
    }

    /// The words of a command without their secrets.
    pub fn command(&self, words: &[String]) -> Vec<String> {
        let mut redactor = self.clone();
        let mut words = words.to_vec();
        redactor.arguments(words.iter_mut(), "");
        words.into_iter().map(|word| redactor.text("", &word).unwrap_or(word)).collect()
    }

    /// Redacts the options, metadata or arguments in an event.
    pub(crate) fn redact_payload(&mut self, payload: &mut Payload) {
        match payload {
            Payload::CommandLine(line) => self.command_line(line),
            Payload::OptionsParsed(options) => {
                options.explicit.iter_mut().for_each(|option| self.option(option));
                self.arguments(options.explicit.iter_mut(), "--test_arg=");
            }
            Payload::Metadata(list) | Payload::WorkspaceStatus(list) => {
                for pair in list.pairs.iter_mut().filter(|pair| is_masked_name(&pair.key)) {
                    self.remember_secret(&pair.value);
                    pair.value = MASK.into();
                }
            }
            // Only failed actions are shown.
            Payload::Action(action) if action.success => action.command.clear(),
            Payload::Action(action) => self.arguments(action.command.iter_mut(), ""),
            _ => {}
        }
    }

    /// Returns the text of an event's `field` without its secrets, or `None` if it has none. For
    /// text from outside of an event, `field` is empty.
    pub fn text(&self, field: &str, text: &str) -> Option<String> {
        let mut text = Cow::Borrowed(text);
        let is_identifier = IDENTIFIERS.contains(&field);
        if !is_identifier && let Some(masked) = self.known.search().mask(&text, MASK) {
            text = masked.into();
        }
        let own = self.rules.patterns.iter().map(|pattern| (pattern, MASK));
        for (pattern, mask) in own.chain(BUILT_IN.iter().map(|(pattern, mask)| (pattern, *mask))) {
            let ranges = pattern.find(&text);
            replace(&mut text, &ranges, mask);
        }
        if !is_identifier || field == "uri" {
            let ranges = self.secret_values(&text);
            replace(&mut text, &ranges, MASK);
        }
        match text {
            Cow::Owned(text) => Some(text),
            Cow::Borrowed(_) => None,
        }
    }

    fn command_line(&mut self, line: &mut CommandLine) {
        for list in line.sections.iter_mut().filter_map(|section| section.flags.as_mut()) {
            // These are the words of all rc files, where a value can stand apart from its option. A
            // secret could not be recognised there, so they are dropped.
            list.flags.retain(|flag| flag.name != "default_override");
            for flag in &mut list.flags {
                let mut option = format!("--{}={}", flag.name, flag.value);
                self.option(&mut option);
                flag.value = option.split_once('=').unwrap_or_default().1.to_owned();
            }
            let test_args = list.flags.iter_mut().filter(|flag| flag.name == "test_arg");
            self.arguments(test_args.map(|flag| &mut flag.value), "");
        }
        let words_of = |section: &Section| section.words.clone().unwrap_or_default().words;
        let command = line.sections.iter().find(|it| it.label == "command").map(words_of);
        let keeps_arguments =
            command.is_some_and(|words| words.iter().any(|it| takes_arguments(it)));
        for section in
            line.sections.iter_mut().filter(|it| !keeps_arguments || it.label != "residual")
        {
            section.words = None;
        }
        // Bazel sends the command line in several forms. Only the one with the options in effect is
        // kept.
        if line.label != "canonical" {
            line.sections.clear();
        }
    }

    /// Redacts the argument after one like `--password`, among the words that start with `prefix`.
    fn arguments<'a>(&mut self, words: impl Iterator<Item = &'a mut String>, prefix: &str) {
        let mut is_secret = false;
        for word in words {
            let Some(argument) = word.strip_prefix(prefix) else { continue };
            if argument.starts_with("--") {
                is_secret = !argument.contains('=') && is_masked_name(argument);
            } else if std::mem::take(&mut is_secret) {
                self.remember_secret(argument);
                word.replace_range(prefix.len().., MASK);
            }
        }
    }

    /// Redacts `--option=value`, where a secret reaches to the end.
    fn option(&mut self, option: &mut String) {
        let named = Assignment::in_option(option).into_iter();
        let assignment =
            named.chain(Assignment::all(option)).find(|assignment| self.is_secret(assignment));
        let Some(assignment) = assignment else { return };
        let mask = if assignment.context == AssignmentContext::Environment
            && !is_masked_name(assignment.name)
        {
            self.rules.fingerprint_key.mask(assignment.name, assignment.rest)
        } else {
            // Only a value with a secret's name is also removed from other text. Other headers can
            // hold a user or branch, which must stay readable elsewhere.
            if is_masked_name(assignment.name) {
                self.remember_secret(assignment.rest);
            }
            MASK.to_owned()
        };
        option.replace_range(option.len() - assignment.rest.len().., &mask);
    }

    /// Where the values of secret assignments are in `text`, ascending. Those that are already
    /// masked are left out.
    fn secret_values(&self, text: &str) -> Vec<Range<usize>> {
        let mut ranges = Vec::new();
        let mut end = 0;
        for assignment in Assignment::all(text) {
            let start = text.len() - assignment.rest.len();
            if start > end && self.is_secret(&assignment) {
                end = start + assignment.value_bytes();
                if end > start && !is_mask(&text[start..end]) {
                    ranges.push(start..end);
                }
            }
        }
        ranges
    }

    fn is_secret(&self, assignment: &Assignment<'_>) -> bool {
        match assignment.context {
            AssignmentContext::Header => true,
            AssignmentContext::Environment => !self.is_visible_variable(assignment.name),
            AssignmentContext::Other => {
                is_masked_name(assignment.name)
                    && !assignment.is_trivial()
                    && !self.is_visible_variable(assignment.name)
            }
        }
    }

    fn is_visible_variable(&self, name: &str) -> bool {
        let matches = |kept: &String| match kept.strip_suffix('*') {
            Some(prefix) => {
                let start = name.get(..prefix.len());
                start.is_some_and(|start| start.eq_ignore_ascii_case(prefix))
                    && !is_masked_name(name)
            }
            None => kept.eq_ignore_ascii_case(name),
        };
        VISIBLE_VARIABLES.contains(&name)
            || origin::describes_origin(name)
            || self.rules.keep_env.iter().any(matches)
    }

    /// Makes `text` remove a secret from other text too, within the limit on their number.
    fn remember_secret(&mut self, secret: &str) {
        if self.known.values().len() < MAX_KNOWN_SECRETS {
            self.known.add(secret);
        }
    }
}

fn is_mask(value: &str) -> bool {
    value.starts_with(REDACTED) && value.find('>') == Some(value.len() - 1)
}

/// Replaces ascending `ranges`, which need not end at character boundaries.
fn replace(text: &mut Cow<'_, str>, ranges: &[Range<usize>], mask: &str) {
    if ranges.is_empty() {
        return;
    }
    let mut output = String::with_capacity(text.len());
    let mut end = 0;
    for range in ranges {
        output.push_str(&text[end..text.floor_char_boundary(range.start).max(end)]);
        output.push_str(mask);
        end = text.ceil_char_boundary(range.end);
    }
    output.push_str(&text[end..]);
    *text = output.into();
}
