//! Tells tests and compilers from other commands, by the `Command` message alone. All workers
//! therefore treat an action alike.

use crate::command::Command;

/// The variables that Bazel and Please set for a test.
const TEST_VARIABLES: &[&str] =
    &["TEST_SRCDIR", "TEST_TARGET", "TEST_TMPDIR", "XML_OUTPUT_FILE", "TEST_DIR"];

/// The names of compilers and linkers. A target may come before one and a version after it, as in
/// `aarch64-linux-gnu-g++-14`.
const COMPILERS: &[&str] = &[
    "ar", "c++", "cc", "clang", "clang++", "clang-cl", "emcc", "g++", "gcc", "gfortran", "javac",
    "ld", "ld.bfd", "ld.gold", "ld.lld", "ld64.lld", "lld", "lld-link", "nvcc", "protoc", "rustc",
    "swiftc", "turbine", "zig",
];

/// What comes before such a name must have one of these words, as in `llvm-ar`.
const TARGET_WORDS: &[&str] = &[
    "apple", "avr", "eabi", "elf", "gcc", "linux", "llvm", "mingw32", "musl", "none", "unknown",
    "wasi", "wasm",
];

/// The wrappers of common toolchains, which only start a compiler.
const WRAPPERS: &[&str] = &[
    "cc_wrapper.sh",
    "crosstool_wrapper_driver_is_not_gcc",
    "emcc.sh",
    "emcc_link.sh",
    "turbine_direct_graal",
    "wrapped_clang",
    "wrapped_clang_pp",
];

/// The programs through which Bazel compiles Rust, Go and Java, each with a telling argument.
const WRAPPED_COMPILERS: &[(&str, &str)] =
    &[("process_wrapper", "rustc"), ("builder", "compilepkg"), ("java", "JavaBuilder_deploy.jar")];

/// What a command is known to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandKind {
    /// Its outputs are reports for people, which no other action reads.
    Test,
    /// It only reads its inputs, and opens no ports.
    Compiler,
    /// It may do anything, as a shell script may.
    Other,
}

impl Command {
    /// What this command is known to be.
    pub fn kind(&self) -> CommandKind {
        if self.environment.iter().any(|(name, _)| TEST_VARIABLES.contains(&name.as_str())) {
            CommandKind::Test
        } else if is_compiler(&self.arguments) {
            CommandKind::Compiler
        } else {
            CommandKind::Other
        }
    }

    /// Whether any word of the command line is a known compiler, as in a script that starts one.
    pub fn names_compiler(&self) -> bool {
        let is_separator = |it: char| it.is_whitespace() || "\"';&|(=".contains(it);
        let words = self.arguments.iter().flat_map(|text| text.split(is_separator));
        words.filter_map(|word| word.rsplit('/').next()).any(is_compiler_name)
    }
}

fn is_compiler(arguments: &[String]) -> bool {
    let mut names = arguments.iter().filter_map(|argument| argument.rsplit('/').next());
    let program = names.next().unwrap_or_default();
    is_compiler_name(program)
        || WRAPPED_COMPILERS.iter().any(|(wrapper, compiler)| {
            program == *wrapper && names.clone().any(|name| name == *compiler)
        })
}

fn is_compiler_name(program: &str) -> bool {
    let is_version = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let is_target = |text: &str| text.split('-').any(|word| TARGET_WORDS.contains(&word));
    let versioned = program.rsplit_once('-').filter(|(_, end)| is_version(end));
    let name = versioned.map_or(program, |(name, _)| name);
    let mut prefixes = COMPILERS.iter().filter_map(|compiler| name.strip_suffix(compiler));
    WRAPPERS.contains(&program)
        || prefixes.any(|it| it.is_empty() || it.strip_suffix('-').is_some_and(is_target))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_programs_are_compilers() {
        let compiles = |line: &str| is_compiler(&Vec::from_iter(line.split(' ').map(String::from)));
        for line in [
            "/usr/bin/aarch64-linux-gnu-g++-14 -c a.cc",
            "arm-none-eabi-gcc-13.2.1",
            "llvm-ar rcsD a.a",
            "ld.lld-19",
            "external/llvm/bin/cc_wrapper.sh @parameters",
            "bin/process_wrapper -- external/rust/bin/rustc lib.rs",
            "jdk/bin/java -jar tools/JavaBuilder_deploy.jar",
        ] {
            assert!(compiles(line), "{line}");
        }
        for line in [
            "/bin/sh -c gcc",
            "tar -c bin/rustc",
            "gcc/bin/make",
            "java Rename",
            "",
            "tools/bundle_cc_headers",
            "bundle-cc",
            "cc-bundle",
            "protoc.sh",
            "linux-tar",
        ] {
            assert!(!compiles(line), "{line}");
        }
    }
}
