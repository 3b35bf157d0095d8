//! Finds the line that explains a failure in the output of a compiler, linker or test, so that the
//! web UI can show an excerpt.
//!
//! Output also has errors that did no harm, such as an exception that a passing case logs. So the
//! kinds of evidence are ranked, and a later line of a better kind wins over an earlier one.

#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use regex::bytes::{Regex, RegexBuilder};

/// How far below its heading the message of an error is looked for.
const MAX_MESSAGE_DISTANCE: usize = 1000;
/// The most lines before an error that are taken to introduce it.
const MAX_INTRODUCTION_LINES: usize = 4;

/// A kind of evidence. Each rule has the pattern of the *heading*, the line that begins an error,
/// and that of a later line with its message, or `HERE` if the heading has the message.
struct EvidenceKind {
    rules: &'static [(&'static str, &'static str)],
    /// Whether the last match counts, because a program survived the earlier ones.
    last_match_wins: bool,
}

const HERE: &str = "";
const NEXT_TEXT: &str = r"\S";
const EXCEPTION: &str = r"^[A-Za-z_][\w.]*(: |$)";

/// The best kind comes first.
const EVIDENCE_KINDS: [EvidenceKind; 5] = [
    // A test framework reports a failed case.
    EvidenceKind {
        last_match_wins: false,
        rules: &[
            (r"^(\S+:\d+|unknown file): (Failure|FAILED:|(FATAL )?ERROR:)$", HERE), // GoogleTest, Catch2
            (r"^ *--- FAIL: ", HERE),                                               // Go
            (r"^---- \S+ stdout ----$", r"panicked at |^Error: "),                  // Rust
            (r"^=+ (FAILURES|ERRORS) =+$", r"^E  "),                                // pytest
            (r"^(FAIL|ERROR): \w+ \([\w.]+\)", EXCEPTION),                          // unittest
            (r"^There (was|were) \d+ failures?:$", r"^[A-Za-z]"),                   // JUnit 4
            (r"^Failures \(\d+\):$", r"^ +=> "),                                    // JUnit 5
            (r"^ *not ok \d+[^#\n]*$", HERE),                                       // TAP
            (r"^  ● (\S+ .*)$", NEXT_TEXT),                                         // Jest
            (r"^  \d+ failing$", r"Error\b"),                                       // Mocha
        ],
    },
    // A compiler or linker rejects its input.
    EvidenceKind {
        last_match_wins: false,
        rules: &[
            (r"^[^\s:]*[^\s:\d][^\s:]*(:\d+){1,2}: ((fatal )?error|Error|Fatal Error)\b", HERE), // GCC, Clang, javac
            (r"^\S+(\(\d+(,\d+)?\) ?:|:\d+:\d+ -) (fatal )?error\b", HERE), // tsc, MSVC, C#
            (r"^error(\[E\d+\]: |: .*\n +--> )", HERE),                     // rustc
            (r"^\S+\.go:\d+:\d+: |^e: \S+:", HERE),                         // Go, Kotlin
            (r"\b(undefined reference to|multiple definition of) (`|'|‘)", HERE),
            (r"^(\S*/)?(\S*-)?l?ld[\w.]*: (error: |cannot |library .*not found)", HERE),
            (r"^Undefined symbols for architecture |error LNK\d+: ", HERE),
        ],
    },
    // A program crashes.
    EvidenceKind {
        last_match_wins: false,
        rules: &[
            (r"^(==\d+==)?(ERROR|WARNING): \w+Sanitizer: |^\S+: runtime error: ", HERE),
            (r"^thread .* panicked at |^panic: |^fatal error: ", HERE),
            (r"^Exception in thread .main. |^terminate called ", HERE),
            (r": Assertion .* failed\.$|\] Check failed: ", HERE),
        ],
    },
    // A script prints an exception.
    EvidenceKind {
        last_match_wins: true,
        rules: &[
            (r"^Traceback \(most recent call last\):$", EXCEPTION),
            (r"^(Syntax|Indentation|Tab)Error: |^\w*Error( \[\w+\])?: .*\n +at ", HERE),
        ],
    },
    // Any tool reports a fatal error.
    EvidenceKind {
        last_match_wins: false,
        rules: &[
            (r"^([^\s:]+: )?(fatal|error|fatal error): |^FAIL(ED)?\b", HERE),
            (r"^[^\s:]+: .*: (command not found|unbound variable)$", HERE),
        ],
    },
];

/// Lines that say where the next error happened.
const INTRODUCTION: &str = r"(?i)^in file included from |^ +from \S+[:,]$|: in [\w ]+ (`|'|‘).*:$|: +required (from|by) |^\[ RUN +\] |^ +\S+_test\.go:\d+: ";

/// The patterns of a heading and of its message.
type Rule = (Regex, Option<Regex>);

struct Patterns {
    /// For each kind, all of its rules at once, and each by itself.
    kinds: Vec<(Regex, Vec<Rule>)>,
    introduction: Regex,
}

static PATTERNS: LazyLock<Patterns> = LazyLock::new(|| {
    let of_kind = |kind: &EvidenceKind| {
        let headings: Vec<_> = kind.rules.iter().map(|&(heading, _)| heading).collect();
        let rules = kind.rules.iter().map(|&(heading, message)| {
            (compile(heading), (message != HERE).then(|| compile(message)))
        });
        (compile(&headings.join("|")), rules.collect())
    };
    Patterns {
        kinds: EVIDENCE_KINDS.iter().map(of_kind).collect(),
        introduction: compile(INTRODUCTION),
    }
});

/// Where an error is in some output. Lines count from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirstError {
    /// The first line that belongs to it, such as the start of a traceback.
    pub start: usize,
    /// The line with its message.
    pub line: usize,
}

impl FirstError {
    /// Searches text without escape sequences. This blocks, for a time linear in its size.
    pub fn find(output: &str) -> Option<Self> {
        let bytes = output.as_bytes();
        let (offset, rules) =
            EVIDENCE_KINDS.iter().zip(&PATTERNS.kinds).find_map(|(kind, (any, rules))| {
                let found = if kind.last_match_wins {
                    any.find_iter(bytes).last()
                } else {
                    any.find(bytes)
                };
                Some((found?.start(), rules))
            })?;
        let heading = bytes[..offset].iter().filter(|&&byte| byte == b'\n').count();
        let lines: Vec<_> = output.lines().take(heading + MAX_MESSAGE_DISTANCE).collect();
        let text = lines.get(heading)?.as_bytes();
        let rule = rules.iter().find(|(pattern, _)| pattern.is_match(text));
        let message = rule.and_then(|(_, message)| message.as_ref()).and_then(|message| {
            (heading + 1..lines.len()).find(|&index| message.is_match(lines[index].as_bytes()))
        });
        let before = lines[..heading].iter().rev().take(MAX_INTRODUCTION_LINES);
        let introduction =
            before.take_while(|line| PATTERNS.introduction.is_match(line.as_bytes()));
        Some(Self { start: heading - introduction.count(), line: message.unwrap_or(heading) })
    }
}

#[expect(clippy::expect_used, reason = "constant patterns, which the tests compile")]
fn compile(pattern: &str) -> Regex {
    RegexBuilder::new(pattern).unicode(false).multi_line(true).build().expect("a valid pattern")
}
