//! Tests `FirstError` on the output of real tools, alone and amid misleading lines.

use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;

use super::FirstError;

/// Each sample begins with `### NAME`. The line that explains it is marked with `>>>>`.
const SAMPLES: &str = include_str!("samples.txt");
const MARK: &str = ">>>>";

/// Lines of commands and tests that succeed.
const HARMLESS: [&str; 20] = [
    "",
    "teardown step 17",
    "src/error.cc:10:5: warning: unused variable 'error' [-Wunused-variable]",
    "src/error.h:3:1: note: 'error' declared here",
    "   12 |   log(\"a.c:1:2: error: unreachable\");",
    "warning: unused import: `std::error::Error`",
    "Note: Some input files use unchecked or unsafe operations.",
    "2026-03-07 12:00:01,512 ERROR pool: connection lost, retrying",
    "12:00:01: error: retrying in 2 s",
    "E0307 12:00:01.512 4242 client.cc:88] Deadline exceeded",
    "ERROR:root:the expected failure happened",
    "[       OK ] Parser.ReportsFailure (0 ms)",
    "test errors::failure_is_reported ... ok",
    "--- PASS: TestFailure (0.00s)",
    "not ok 3 - rounds # TODO known to fail",
    "  ● Console",
    "0 errors, 0 failures",
    "checking for error_at_line... yes",
    "gcc -Werror -c error.c -o error.o",
    "rm: cannot remove 'stale.lock': No such file or directory",
];

struct Sample {
    name: &'static str,
    text: String,
    line: usize,
}

fn samples() -> Vec<Sample> {
    let parse = |sample: &'static str| {
        let (name, text) = sample.split_once('\n').unwrap();
        let line = text.lines().position(|line| line.starts_with(MARK)).unwrap();
        Sample { name, text: text.replacen(MARK, "", 1), line }
    };
    SAMPLES.split("### ").skip(1).map(parse).collect()
}

#[test]
fn finds_the_error_of_each_tool() {
    let is_found = |it: &Sample| FirstError::find(&it.text).is_some_and(|at| at.line == it.line);
    let wrong = samples().into_iter().filter(|sample| !is_found(sample));
    let wrong: Vec<_> = wrong.map(|it| (it.name, it.line, FirstError::find(&it.text))).collect();
    assert_eq!(wrong, []);
}

#[test]
fn an_error_starts_with_the_lines_that_introduce_it() {
    let start = |name| {
        let sample = samples().into_iter().find(|sample| sample.name == name).unwrap();
        let error = FirstError::find(&sample.text).unwrap();
        sample.text.lines().nth(error.start).unwrap().to_owned()
    };
    assert_eq!(start("gcc"), "cart.h: In function 'int total()':");
    assert_eq!(start("gtest"), "[ RUN      ] Cart.Total");
    assert_eq!(start("python"), "Traceback (most recent call last):");
}

/// One output in five has no error. `PROPTEST_RNG_SEED` selects the outputs.
#[test]
fn search_for_wrong_lines() {
    let rounds = bbb_testing::short_or_long(1000, 20_000);
    let samples = samples();
    let noise = || prop::collection::vec(prop::sample::select(&HARMLESS[..]), 0..40);
    let outputs = (noise(), prop::option::weighted(0.8, 0..samples.len()), noise());
    let mut runner = TestRunner::default();
    let (mut planted, mut hits, mut wrong) = (0, 0, Vec::new());
    for _ in 0..rounds {
        let (before, sample, after) = outputs.new_tree(&mut runner).unwrap().current();
        let sample = sample.map(|index| &samples[index]);
        let lines = sample.iter().flat_map(|sample| sample.text.lines());
        let lines: Vec<_> = before.iter().copied().chain(lines).chain(after).collect();
        let found = FirstError::find(&lines.join("\n")).map(|error| error.line);
        planted += usize::from(sample.is_some());
        match found {
            Some(line) if Some(line) == sample.map(|it| before.len() + it.line) => hits += 1,
            Some(line) => wrong.push(lines[line]),
            None => {}
        }
    }
    println!("{hits} of {planted} errors found; {} wrong lines in {rounds} outputs", wrong.len());
    assert!(hits * 10 >= planted * 9 && wrong.len() * 100 <= rounds, "{wrong:?}");
}

proptest! {
    #[test]
    fn any_mix_of_lines_gives_line_numbers_within_it(
        lines in prop::collection::vec(prop::sample::select(SAMPLES.lines().collect::<Vec<_>>()), 0..30),
        separator in "\n|\r\n|\n\n|é",
    ) {
        let output = lines.join(&separator).replace(MARK, "");
        if let Some(error) = FirstError::find(&output) {
            prop_assert!(error.start <= error.line && error.line < output.lines().count());
        }
    }
}
