//! Guesses which source file a command compiles, so that the web UI can name the action after it.

use crate::Command;

/// The extensions of files that compilers read. Scripts are absent, because a generator is not the
/// source of its output.
const EXTENSIONS: [&str; 24] = [
    "c", "cc", "cpp", "cxx", "c++", "C", "cppm", "m", "mm", "s", "S", "asm", "cu", "f", "f90",
    "go", "rs", "java", "kt", "swift", "hs", "ml", "ts", "proto",
];
/// A longer command line is not searched. Compilers get a few kilobytes, and linkers megabytes.
const MAX_SEARCHED_BYTES: usize = 64 << 10;
const MAX_PATH_BYTES: usize = 512;

impl Command {
    /// The one source file that the command compiles, as its arguments spell it.
    ///
    /// The alphabetically first output must be named after the file, as `main.pic.d` is after
    /// `main.c`. The result is `None` if the arguments name a second candidate: a source file with
    /// the same extension, or one that also matches the output's name. Parameter files are not
    /// read.
    pub fn source_file(&self) -> Option<&str> {
        let outputs = || self.outputs.iter().map(|output| &*output.declared);
        if self.arguments.iter().map(String::len).sum::<usize>() > MAX_SEARCHED_BYTES {
            return None;
        }
        let output = file_name(outputs().min()?);
        // A shell gets its whole script as one argument.
        let words = self.arguments.iter().flat_map(|argument| argument.split([' ', '\n', ';']));
        let sources: Vec<_> = words.filter_map(SourcePath::parse).collect();
        let is_input = |source: &&SourcePath<'_>| outputs().all(|output| output != source.path);
        let found = sources.iter().find(|source| source.is_stem_of(output)).filter(is_input)?;
        let is_other_candidate = |other: &SourcePath<'_>| {
            other.path != found.path
                && (other.extension == found.extension || other.is_stem_of(output))
        };
        // Arguments were split at spaces, so the tail of a path with spaces would pass for a whole
        // path. An output with a space suggests such paths, and nothing is guessed.
        let has_spaces = outputs().any(|output| output.contains(' '));
        (!has_spaces && !sources.iter().any(is_other_candidate)).then_some(found.path)
    }
}

struct SourcePath<'a> {
    path: &'a str,
    stem: &'a str,
    extension: &'a str,
}

impl<'a> SourcePath<'a> {
    fn parse(path: &'a str) -> Option<Self> {
        let (stem, extension) = file_name(path).rsplit_once('.')?;
        let is_plain = |letter: char| letter.is_alphanumeric() || "/._-+~".contains(letter);
        let is_source = EXTENSIONS.contains(&extension)
            && path.len() <= MAX_PATH_BYTES
            && !path.starts_with('-')
            && path.chars().all(is_plain);
        is_source.then_some(Self { path, stem, extension })
    }

    fn is_stem_of(&self, output: &str) -> bool {
        output.strip_prefix(self.stem).is_some_and(|rest| rest.starts_with('.'))
    }
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::proto::reapi;

    /// `|` separates the arguments in `line`, and the paths in `outputs`.
    fn source(line: &str, outputs: &str) -> Option<String> {
        let command = reapi::Command {
            arguments: line.split('|').map(str::to_owned).collect(),
            output_paths: outputs.split('|').map(str::to_owned).collect(),
            ..reapi::Command::default()
        };
        Command::decode(&command.encode_to_vec()).unwrap().source_file().map(str::to_owned)
    }

    #[test]
    fn finds_the_file_that_a_compiler_reads() {
        for (line, outputs, expected) in [
            ("gcc|-MF|o/main.pic.d|-c|app/main.c", "o/main.pic.d|o/main.pic.o", "app/main.c"),
            ("cl.exe|/c|a.test.cpp|/Foo/a.test.obj", "o/a.test.obj", "a.test.cpp"),
            ("sh|-c|cc -c add.c -o o/add.o; true", "o/add.o", "add.c"),
            ("g++|-c|lib.cc", "o/lib.cc.o", "lib.cc"),
            ("protoc|-Ia.proto=a.proto|--deps|a.proto:b.proto|a.proto", "o/a.pb.cc", "a.proto"),
        ] {
            assert_eq!(source(line, outputs).as_deref(), Some(expected), "{line}");
        }
    }

    #[test]
    fn names_no_file_that_may_be_wrong() {
        for (line, outputs) in [
            ("builder|-src|pkg/cart.go|-src|pkg/price.go", "o/cart.a"),
            ("gcc|a.c|a.S", "o/a.so"),
            ("gcc|-o|o/main|o/main.o", "o/main"),
            ("sh|-c|generate > o/main.c", "o/main.c"),
            ("python3|table.py", "o/table.h"),
            ("gcc|-DFILE=main.c|@o/main.params", "o/main.o"),
            ("gcc|-c|my app/main.c", "o/my app/main.o"),
            ("gcc|-c|main.c", "o/mainframe.o"),
        ] {
            assert_eq!(source(line, outputs), None, "{line}");
        }
    }
}
