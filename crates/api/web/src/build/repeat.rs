//! Composes the `bazel` command line that repeats a build or some of its targets, for visitors to
//! copy.

use std::borrow::Cow;

use bbb_build_events::{Build, REDACTED, takes_arguments};
use maud::{Output, ToHtml, html};
use serde::Serialize;

/// Options that identify one invocation. Repeating them would file the new build under the old id.
const INVOCATION_ID_OPTIONS: [&str; 2] = ["--invocation_id=", "--build_request_id="];

#[derive(Debug, Serialize)]
pub(super) struct RepeatCommand {
    /// The command for a POSIX shell.
    pub(super) command: String,
    /// The options that the command lacks, because their values were not stored.
    pub(super) redacted_options: Vec<String>,
}

impl RepeatCommand {
    /// The whole build. `None` while the command or the expression of a query is not known.
    pub(super) fn of_build(build: &Build) -> Option<Self> {
        let has_file = build.explicit_options.iter().any(|option| names_pattern_file(option));
        // The patterns of `cquery` and `aquery` are those that Bazel has found in the expression,
        // so the original arguments are repeated instead.
        let words =
            if takes_arguments(&build.command) { &build.arguments } else { &build.patterns };
        if build.command.ends_with("query") && words.is_empty() && !has_file {
            return None;
        }
        Self::new(&build.command, build.explicit_options.iter(), words.iter().filter(|_| !has_file))
    }

    /// `command` for some targets, with the options of `build`.
    pub(super) fn of_targets<'a>(
        build: &'a Build,
        command: &'a str,
        labels: impl IntoIterator<Item = &'a String>,
    ) -> Option<Self> {
        let options = build.explicit_options.iter().filter(|option| !names_pattern_file(option));
        Self::new(command, options, labels.into_iter())
    }

    fn new<'a>(
        command: &'a str,
        options: impl Iterator<Item = &'a String>,
        patterns: impl Iterator<Item = &'a String>,
    ) -> Option<Self> {
        let (redacted, options): (Vec<_>, Vec<_>) = (options.map(String::as_str))
            .filter(|option| !identifies_invocation(option))
            .partition(|option| option.contains(REDACTED));
        let patterns: Vec<_> = patterns.map(String::as_str).collect();
        let mut words = vec!["bazel", command];
        words.extend(options);
        if patterns.iter().any(|pattern| pattern.starts_with('-')) {
            words.push("--");
        }
        words.extend(patterns);
        let before_value = redacted.iter().filter_map(|option| option.split(REDACTED).next());
        let redacted_options = before_value.map(|start| format!("{start}…")).collect();
        (!command.is_empty()).then(|| Self { command: shell_line(&words), redacted_options })
    }
}

impl ToHtml for RepeatCommand {
    fn append_html_to(&self, output: &mut Output) {
        output.push(html! {
            (bbb_html::command(&self.command))
            @if !self.redacted_options.is_empty() {
                p.muted {
                    "Add these options yourself, because the build's events do not keep their values: "
                    code { (self.redacted_options.join(" ")) }
                }
            }
        });
    }
}

/// Whether the option gives the ids or the origin (such as commit and role) of one build, and must
/// not be repeated. With the origin of a CI job, a build with local changes would count as a result
/// of that commit.
fn identifies_invocation(option: &str) -> bool {
    let key = option.strip_prefix("--build_metadata=").and_then(|pair| pair.split('=').next());
    key.is_some_and(|key| bbb_build_events::describes_origin(&key.to_ascii_uppercase()))
        || INVOCATION_ID_OPTIONS.iter().any(|name| option.starts_with(name))
}

/// Whether the option names a file with the target patterns or the query. Bazel then refuses them
/// on the command line.
fn names_pattern_file(option: &str) -> bool {
    option.starts_with("--target_pattern_file=") || option.starts_with("--query_file=")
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
    // A terminal acts on pasted control characters even between quotes, so they are replaced.
    let word = word.replace(|c: char| c.is_control() && c != '\n' && c != '\t', "\u{fffd}");
    format!("'{}'", word.replace('\'', r"'\''")).into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn leaves_out_ids_and_secrets_and_protects_negative_patterns() {
        let options = [
            "--copt=-DA=a b",
            "--invocation_id=1",
            "--build_metadata=ROLE=CI",
            "--target_pattern_file=targets",
            "--test_env=KEY=<redacted:1a2b>",
            "-k",
        ];
        let explicit_options = options.map(String::from).into();
        let build = Build { explicit_options, ..Build::default() };
        let patterns = ["//a:*".into(), "-//a:b".into()];
        let repeat = RepeatCommand::of_targets(&build, "test", &patterns).unwrap();
        assert_eq!(repeat.command, "bazel test '--copt=-DA=a b' -k -- '//a:*' -//a:b");
        assert_eq!(repeat.redacted_options, ["--test_env=KEY=…"]);
    }

    #[test]
    fn a_query_is_repeated_with_its_expression_or_not_at_all() {
        let repeated = |option: &str, arguments: &[&str]| {
            let build = Build {
                command: "cquery".into(),
                patterns: vec!["//a".into()],
                explicit_options: vec![option.into()],
                arguments: arguments.iter().map(|&word| word.into()).collect(),
                ..Build::default()
            };
            RepeatCommand::of_build(&build).map(|repeat| repeat.command)
        };
        assert_eq!(repeated("-k", &["deps(//a)"]).unwrap(), "bazel cquery -k 'deps(//a)'");
        assert_eq!(repeated("--query_file=q", &[]).unwrap(), "bazel cquery --query_file=q");
        assert_eq!(repeated("-k", &[]), None);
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
