//! Divides a command line into the arguments that start a persistent worker and those of one
//! request, as Bazel does.

use std::collections::HashSet;

use bbb_reads::SubtreeEntry;
use bbb_reapi::{Invalid, OutputPath};
use bbb_store::CasExt as _;

use super::{Declined, decline};
use crate::{error::Error, load::LoadedAction};

/// The most bytes of flag files for one request. A file counts each time that it is named.
const MAX_FLAG_FILE_BYTES: u64 = 16 << 20;

/// The most flag files that are read for one request.
const MAX_FLAG_FILES: usize = 1024;

/// Returns the arguments that start the process, and those that name flag files.
pub(super) fn split(arguments: &[String]) -> (Vec<String>, Vec<String>) {
    let (flag_files, rest): (Vec<_>, Vec<_>) =
        arguments.iter().skip(1).cloned().partition(|argument| is_flag_file(argument));
    let program = arguments.first().cloned();
    (program.into_iter().chain(rest).chain(["--persistent_worker".into()]).collect(), flag_files)
}

fn is_flag_file(argument: &str) -> bool {
    let prefixes = ["@", "-flagfile=", "--flagfile="];
    prefixes.iter().any(|prefix| argument.strip_prefix(prefix).is_some_and(|rest| !rest.is_empty()))
}

/// The file whose lines replace `argument`. `@@x` is an escape, and `@repo//x` a label.
fn file_to_expand(argument: &str) -> Option<&str> {
    let path = argument.strip_prefix('@')?;
    (!path.is_empty() && !path.starts_with('@') && !path.contains("//")).then_some(path)
}

/// An item on the stack of [`expand`].
enum Pending {
    Argument(String),
    /// All lines of this file are expanded.
    EndOfFile(OutputPath),
}

/// Replaces each `@file` by the lines of that input, and so on within these.
///
/// # Errors
/// The action is invalid if a file names itself.
pub(super) async fn expand(
    loaded: &LoadedAction,
    flag_files: Vec<String>,
) -> Result<Vec<String>, Declined> {
    let mut stack: Vec<_> = flag_files.into_iter().rev().map(Pending::Argument).collect();
    let mut expanded = Vec::new();
    let mut open = HashSet::new();
    let mut files = 0;
    let mut left_bytes = MAX_FLAG_FILE_BYTES;
    while let Some(pending) = stack.pop() {
        let argument = match pending {
            Pending::Argument(argument) => argument,
            Pending::EndOfFile(path) => {
                open.remove(&path);
                continue;
            }
        };
        let Some(name) = file_to_expand(&argument) else {
            expanded.push(argument);
            continue;
        };
        files += 1;
        if files > MAX_FLAG_FILES {
            return decline(format!("the command names more than {MAX_FLAG_FILES} flag files"));
        }
        let (path, text) = read(loaded, name, &mut left_bytes).await?;
        if !open.insert(path.clone()) {
            let what = format!("the flag file {path} includes itself");
            return Err(Error::from(Invalid::new("command.arguments", what)).into());
        }
        stack.push(Pending::EndOfFile(path));
        stack.extend(text.lines().rev().map(|line| Pending::Argument(line.to_owned())));
    }
    Ok(expanded)
}

/// Reads the input that is `name` from the working directory.
async fn read(
    loaded: &LoadedAction,
    name: &str,
    left_bytes: &mut u64,
) -> Result<(OutputPath, String), Declined> {
    let path = OutputPath::resolve(&loaded.command.working_directory, name).ok();
    let found = path.and_then(|path| match loaded.inputs.at(&path) {
        Some(SubtreeEntry::File(file)) => Some((path, file.digest)),
        _ => None,
    });
    let Some((path, digest)) = found else {
        return decline("an argument that begins with @ names no input file");
    };
    let Some(left) = left_bytes.checked_sub(digest.size_bytes()) else {
        return decline(format!("its flag files have over {} MiB", MAX_FLAG_FILE_BYTES >> 20));
    };
    *left_bytes = left;
    let bytes = loaded.stores.cas.get_bytes(digest, MAX_FLAG_FILE_BYTES).await;
    let bytes = bytes.map_err(|error| Error::storage("read a flag file", error))?;
    match String::from_utf8(bytes.into()) {
        Ok(text) => Ok((path, text)),
        Err(_) => decline("a flag file is not UTF-8"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_files_are_the_request_and_the_rest_starts_the_process() {
        let line = "@tool -x @a --flagfile=b @ -flagfile=c --flagfile= @@d @e//f last";
        let (start, request) = split(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(start.join(" "), "@tool -x @ --flagfile= last --persistent_worker");
        assert_eq!(request.join(" "), "@a --flagfile=b -flagfile=c @@d @e//f");
        let expanded: Vec<_> = request.iter().filter_map(|it| file_to_expand(it)).collect();
        assert_eq!(expanded, ["a"]);
    }
}
