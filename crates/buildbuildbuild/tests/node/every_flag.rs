//! Every subcommand and flag runs in the main tier. A new one fails a test here until it does.
//!
//! Subcommands share the names of flags, so theirs count only if they run here. A flag of the node
//! counts wherever a test of the binary or a suite of the main tier has it.

mod commands;
mod node_flags;

use std::{fs, path::Path};

use bbb_flags::Flags;
use clap::CommandFactory as _;

#[test]
fn every_flag_of_the_node_is_in_a_test() {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    let mut code = code_in(&root.join("crates/buildbuildbuild/tests/node"));
    code += &code_in(&root.join("scripts/s3.sh"));
    for suite in fs::read_dir(root.join("tests/e2e")).unwrap() {
        let suite = suite.unwrap().path();
        let head = ["suite", "__init__.py"].map(|name| fs::read_to_string(suite.join(name)));
        let is_main =
            |head: &String| !head.contains("mark: release") && !head.contains("mark.release");
        if head.iter().flatten().any(is_main) {
            code += &code_in(&suite);
        }
    }
    let words: Vec<_> =
        code.split(|it: char| !it.is_alphanumeric() && !"-_".contains(it)).collect();
    let command = Flags::command();
    let flags = command.get_arguments().map(|it| format!("--{}", it.get_long().unwrap()));
    let untested: Vec<_> = flags.filter(|flag| !words.contains(&flag.as_str())).collect();
    assert!(untested.is_empty(), "no test of the main tier has {untested:?}");
}

/// The text of a file, or of all files below a folder, without lines of comment.
fn code_in(path: &Path) -> String {
    if path.is_dir() {
        return fs::read_dir(path).unwrap().map(|entry| code_in(&entry.unwrap().path())).collect();
    }
    let text = String::from_utf8_lossy(&fs::read(path).unwrap()).into_owned();
    let is_comment = |line: &str| ["//", "#"].iter().any(|it| line.trim_start().starts_with(it));
    text.lines().filter(|line| !is_comment(line)).flat_map(|line| [line, "\n"]).collect()
}
