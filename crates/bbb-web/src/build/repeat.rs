//! The shell command that repeats a build.

use std::borrow::Cow;

use bbb_events::{Build, REDACTED};
use serde::Serialize;

/// Options that identify one run. Repeating them would file the new build under the old id.
const IDENTIFYING: [&str; 2] = ["--invocation_id=", "--build_request_id="];

#[derive(Debug, Serialize)]
pub(super) struct Repeat {
    /// The command for a POSIX shell.
    pub(super) command: String,
    /// The options that the command lacks, because their values were not stored.
    pub(super) redacted_options: Vec<String>,
}

impl Repeat {
    /// `command` with the options of `build`. `None` while the command is not known.
    pub(super) fn new(build: &Build, command: &str, patterns: &[String]) -> Option<Self> {
        let options = build.explicit_options.iter().map(String::as_str);
        let (redacted, options): (Vec<_>, Vec<_>) = options
            .filter(|option| !IDENTIFYING.iter().any(|name| option.starts_with(name)))
            .partition(|option| option.contains(REDACTED));
        let mut words = vec!["bazel", command];
        words.extend(options);
        if patterns.iter().any(|pattern| pattern.starts_with('-')) {
            words.push("--");
        }
        words.extend(patterns.iter().map(String::as_str));
        let before_value = redacted.iter().filter_map(|option| option.split(REDACTED).next());
        let redacted_options = before_value.map(|start| format!("{start}…")).collect();
        (!command.is_empty()).then(|| Self { command: shell_line(&words), redacted_options })
    }
}

/// Joins `words` so that a POSIX shell splits the line into the same words.
pub(super) fn shell_line(words: &[impl AsRef<str>]) -> String {
    words.iter().map(|word| quote(word.as_ref())).collect::<Vec<_>>().join(" ")
}

fn quote(word: &str) -> Cow<'_, str> {
    // Outside of an option, `=` can make an assignment, or an expansion in zsh.
    let punctuation = if word.starts_with('-') { "-_./:@+,=" } else { "-_./:@+," };
    if !word.is_empty()
        && word.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
    {
        return word.into();
    }
    // A terminal acts on pasted control characters even between quotes.
    let word = word.replace(|c: char| c.is_control() && c != '\n' && c != '\t', "\u{fffd}");
    format!("'{}'", word.replace('\'', r"'\''")).into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn leaves_out_ids_and_secrets_and_protects_negative_patterns() {
        let options =
            ["--copt=-DA=a b", "--invocation_id=1", "--test_env=KEY=<redacted:1a2b>", "-k"];
        let explicit_options = options.map(String::from).into();
        let build = Build { explicit_options, ..Build::default() };
        let repeat = Repeat::new(&build, "test", &["//a:*".into(), "-//a:b".into()]).unwrap();
        assert_eq!(repeat.command, "bazel test '--copt=-DA=a b' -k -- '//a:*' -//a:b");
        assert_eq!(repeat.redacted_options, ["--test_env=KEY=…"]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn a_shell_reads_the_same_words(
            words in prop::collection::vec("[-q=é'\"\\\\$`*?~#!;&|(){} \n\t]{0,6}", 1..100),
        ) {
            let script = format!(r"printf '%s\0' {}", shell_line(&words));
            let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
            prop_assert_eq!(String::from_utf8(output.stdout).unwrap(), words.join("\0") + "\0");
        }
    }
}
