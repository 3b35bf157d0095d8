//! Tells tests and compilers from other commands, by the `Command` message alone. All workers
//! therefore treat an action alike.

use crate::command::Command;

/// The variables that Bazel and Please set for a test.
const TEST_VARIABLES: &[&str] =
    &["TEST_SRCDIR", "TEST_TARGET", "TEST_TMPDIR", "XML_OUTPUT_FILE", "TEST_DIR"];

/// Words in the names of compilers, linkers and their wrappers, as in `aarch64-linux-gnu-g++-14`
/// and `cc_wrapper.sh`.
const COMPILER_WORDS: &[&str] = &[
    "ar", "c++", "cc", "clang", "clang++", "emcc", "g++", "gcc", "gfortran", "javac", "ld", "lld",
    "nvcc", "protoc", "rustc", "swiftc", "turbine", "zig",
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
}

fn is_compiler(arguments: &[String]) -> bool {
    let mut names = arguments.iter().filter_map(|argument| argument.rsplit('/').next());
    let program = names.next().unwrap_or_default();
    program.split(['-', '_', '.']).any(|word| COMPILER_WORDS.contains(&word))
        || WRAPPED_COMPILERS.iter().any(|(wrapper, compiler)| {
            program == *wrapper && names.clone().any(|name| name == *compiler)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_programs_are_compilers() {
        let compiles = |line: &str| is_compiler(&Vec::from_iter(line.split(' ').map(String::from)));
        for line in [
            "/usr/bin/aarch64-linux-gnu-g++-14 -c a.cc",
            "external/llvm/bin/cc_wrapper.sh @parameters",
            "bin/process_wrapper -- external/rust/bin/rustc lib.rs",
            "jdk/bin/java -jar tools/JavaBuilder_deploy.jar",
        ] {
            assert!(compiles(line), "{line}");
        }
        for line in ["/bin/sh -c gcc", "tar -c bin/rustc", "gcc/bin/make", "java Rename", ""] {
            assert!(!compiles(line), "{line}");
        }
    }
}
