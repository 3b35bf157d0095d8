//! Finds Bazel's `ERROR:` messages in a build's console output, and the one that is about a given
//! failed action. `failures` uses them for what build events lack, such as a command's exit code.

use std::ops::Range;

use bbb_build_events::FailedAction;
use bbb_html::ansi::Screen;

/// How many errors are looked at.
const MAX_ERRORS: usize = 1000;
const ERROR_PREFIX: &str = "ERROR: ";
/// Errors that only say that there were others.
const SUMMARIES: [&str; 2] = ["Build did NOT complete", "command succeeded, but"];
/// How Bazel's other messages begin.
const OTHER_MESSAGES: [&str; 8] = [
    "INFO: ",
    "WARNING: errors encountered",
    "Target //",
    "Target @",
    "FAIL: //",
    "TIMEOUT: //",
    "Use --verbose_failures",
    "FAILED: Build did NOT",
];

/// One of Bazel's errors.
pub(super) struct BazelError<'a> {
    /// The first line, without `ERROR: `.
    text: &'a str,
    /// The line range from the error up to Bazel's next message.
    pub(super) lines: Range<usize>,
}

/// The errors of a log, in order.
pub(super) struct BazelErrors<'a>(Vec<BazelError<'a>>);

impl<'a> BazelErrors<'a> {
    pub(super) fn of(log: &'a Screen) -> Self {
        let mut errors = Vec::new();
        let mut current: Option<BazelError<'a>> = None;
        for (index, line) in log.lines().map(|line| line.text()).enumerate() {
            // The output of an action can have lines that look like Bazel's errors. There, only an
            // error with a BUILD file location or a summary begins a new message.
            let in_output = current.as_ref().is_some_and(BazelError::is_of_action);
            let error = line
                .strip_prefix(ERROR_PREFIX)
                .map(|text| BazelError { text, lines: index..index + 1 });
            let error = error.filter(|it| !in_output || it.location().is_some() || it.is_summary());
            if error.is_some() || is_other_message(line) {
                errors.extend(std::mem::replace(&mut current, error));
            } else if let Some(message) = current.as_mut().filter(|_| !line.is_empty()) {
                message.lines.end = index + 1;
            }
            if errors.len() == MAX_ERRORS {
                break;
            }
        }
        errors.extend(current);
        errors.retain(|error| !error.is_summary());
        Self(errors)
    }

    /// The error about `action`; `None` if the match is ambiguous. `all` lists the build's failed
    /// actions.
    pub(super) fn of_action(
        &self,
        action: &FailedAction,
        all: &[FailedAction],
    ) -> Option<&BazelError<'a>> {
        let output = short_path(&action.primary_output);
        let names_output = |text: &str| !output.is_empty() && text.contains(output);
        let names_label = |text: &str| {
            let is_end = |rest: &str| rest.starts_with([')', ' ']);
            let mut occurrences = text.match_indices(&*action.label);
            !action.label.is_empty()
                && occurrences.any(|(at, label)| is_end(&text[at + label.len()..]))
        };
        let failures =
            self.0.iter().filter(|error| error.is_of_action() && error.text.contains(" failed: "));
        let mut found: Vec<_> =
            failures.filter(|it| names_label(it.text) || names_output(it.text)).collect();
        // `Compiling lib/a.cc failed` is about `_objs/lib/a.pic.o`, so sources and outputs are
        // matched by their file stems.
        let stem = output.rsplit('/').next().and_then(|name| name.split('.').next()).unwrap_or("");
        let names_source = |it: &&BazelError<'_>| {
            let subject = it.text.split(" failed: ").next().unwrap_or("");
            subject.rsplit(['/', ' ']).next().and_then(|name| name.split('.').next()) == Some(stem)
        };
        if all.iter().filter(|other| other.label == action.label).count() > 1 {
            found.retain(|error| names_output(error.text) || names_source(error));
        }
        // Bazel repeats an error for each target that it stops, so several matches with the same
        // reason are not ambiguous.
        found.first().copied().filter(|first| found.iter().all(|it| it.reason() == first.reason()))
    }

    /// Bazel's errors about the failed action's outputs. They precede `failure`, with the same
    /// BUILD file location.
    pub(super) fn about_outputs(&self, failure: &BazelError<'_>) -> Vec<&'a str> {
        let earlier = self.0.iter().rev().skip_while(|it| it.lines.start >= failure.lines.start);
        let same_rule = earlier.filter_map(BazelError::location).filter(|&(location, _)| {
            Some(location) == failure.location().map(|(location, _)| location)
        });
        let mut texts: Vec<_> =
            same_rule.map(|(_, text)| text).take_while(|text| is_about_output(text)).collect();
        texts.reverse();
        texts
    }

    /// The errors of loading, of analysis and of Bazel itself, or else all errors.
    pub(super) fn outside_of_actions(&self) -> Vec<&BazelError<'a>> {
        let others: Vec<_> = self.0.iter().filter(|error| !error.is_of_action()).collect();
        if others.is_empty() { self.0.iter().collect() } else { others }
    }

    /// Whether an action lacked a source file. Bazel sends no event for that.
    pub(super) fn has_missing_input(&self) -> bool {
        self.0
            .iter()
            .filter_map(BazelError::location)
            .any(|(_, text)| text.contains("missing input file"))
    }
}

impl<'a> BazelError<'a> {
    /// How the command ended, such as `Exit 2` or `Killed`.
    pub(super) fn termination(&self) -> Option<&'a str> {
        let (status, rest) = self.reason()?.strip_prefix('(')?.split_once("): ")?;
        rest.contains("error executing ").then_some(status)
    }

    /// The text after ` failed: `.
    fn reason(&self) -> Option<&'a str> {
        Some(self.text.split_once(" failed: ")?.1)
    }

    /// `/src/BUILD:3:8`, and the text after it.
    fn location(&self) -> Option<(&'a str, &'a str)> {
        let (location, rest) = self.text.split_once(' ')?;
        let location = location.trim_end_matches(':');
        let numbers = location.rsplit(':').take(2).filter(|part| part.parse::<u32>().is_ok());
        (numbers.count() == 2).then_some((location, rest))
    }

    fn is_summary(&self) -> bool {
        SUMMARIES.iter().any(|summary| self.text.starts_with(summary))
    }

    /// Whether it is about an action that ran: how its command ended, or what is wrong with its
    /// outputs.
    fn is_of_action(&self) -> bool {
        let ran = |reason: &str| reason.starts_with('(') || reason.starts_with("not all outputs");
        self.reason().is_some_and(ran)
            || self.location().is_some_and(|(_, text)| is_about_output(text))
    }
}

fn is_about_output(text: &str) -> bool {
    text.starts_with("output '") || text.starts_with("declared output '")
}

fn is_other_message(line: &str) -> bool {
    let is_count =
        |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_digit() || c == ',');
    let progress =
        line.strip_prefix('[').and_then(|rest| rest.split_once(']')?.0.split_once(" / "));
    progress.is_some_and(|(done, all)| is_count(done) && is_count(all))
        || OTHER_MESSAGES.iter().any(|start| line.starts_with(start))
}

/// A path without `bazel-out/CONFIGURATION/bin/`.
fn short_path(path: &str) -> &str {
    path.split_once("bazel-out/").and_then(|(_, rest)| rest.splitn(3, '/').nth(2)).unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use bbb_html::ansi;
    use proptest::prelude::*;

    use super::*;

    const LOG: &str = "\
ERROR: /ws/f/BUILD:4:6: output 'f/link.out' is a dangling symbolic link
ERROR: /ws/f/BUILD:4:6: Shell f/link.out failed: not all outputs were created or valid
ERROR: /ws/f/BUILD:2:6: Shell f/none.out failed: (Exit 34): mandatory output f/none.out was not created
ERROR: /ws/f/BUILD:7:1: Compiling f/a.cc failed: (Exit 2): gcc failed: error executing CppCompile command (from target //f:lib) gcc a
ERROR: a line of the tool
f/a.cc:1:1: error: no

[8 / 1,012] Compiling f/b.cc
ERROR: /ws/f/BUILD:7:1: Compiling f/b.cc failed: (Killed): gcc failed: error executing CppCompile command (from target //f:lib) gcc b
INFO: Found 6 targets...
ERROR: no such package 'absent'
 - absent
ERROR: Build did NOT complete successfully";

    fn action(label: &str, output: &str) -> FailedAction {
        let primary_output = format!("bazel-out/k8-fastbuild/bin/f/{output}");
        FailedAction { label: label.into(), primary_output, ..FailedAction::default() }
    }

    #[test]
    fn tells_the_errors_of_several_actions_apart() {
        let log = ansi::parse(LOG.as_bytes());
        let errors = BazelErrors::of(&log);
        // The error's lines in `LOG`, how the command ended, and what Bazel says about the outputs.
        let found = |label, output| {
            let error = errors.of_action(
                &action(label, output),
                &[action("//f:lib", "a"), action("//f:lib", "b")],
            )?;
            Some((error.lines.clone(), error.termination(), errors.about_outputs(error)))
        };
        let dangling = "output 'f/link.out' is a dangling symbolic link";
        assert_eq!(found("//f:link", "link.out"), Some((1..2, None, vec![dangling])));
        assert_eq!(found("//f:none", "none.out"), Some((2..3, None, vec![])));
        assert_eq!(found("//f:lib", "_objs/lib/a.pic.o"), Some((3..6, Some("Exit 2"), vec![])));
        assert_eq!(found("//f:lib", "_objs/lib/b.pic.o"), Some((8..9, Some("Killed"), vec![])));
        assert_eq!(found("//f:lib", "lib.so"), None);
        assert_eq!(found("//f:li", "li.so"), None);
        let others: Vec<_> =
            errors.outside_of_actions().iter().map(|it| it.lines.clone()).collect();
        assert_eq!(others, vec![10..12]);
    }

    proptest! {
        #[test]
        fn errors_lie_within_any_log_and_do_not_overlap(
            pieces in prop::collection::vec(prop::sample::select(LOG.split_inclusive([' ', '\n']).collect::<Vec<_>>()), 0..60),
        ) {
            let log = ansi::parse(pieces.concat().replace("ERROR", "\nERROR").as_bytes());
            let errors = BazelErrors::of(&log);
            if let Some(error) = errors.of_action(&action("//f:lib", "é"), &[]) {
                prop_assert!(errors.about_outputs(error).len() <= error.lines.start);
            }
            let bounds = errors.0.iter().flat_map(|error| [error.lines.start, error.lines.end]);
            prop_assert!(bounds.chain([log.len()]).is_sorted());
        }
    }
}
