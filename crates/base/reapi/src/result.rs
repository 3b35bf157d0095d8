//! Validates the paths and digests of an `ActionResult` that a client uploads, and repairs Bazel's
//! empty symlink targets, before the result is cached.

use bbb_digest::Function;

use crate::{Invalid, OutputPath, proto::reapi::ActionResult, required_digest};

/// The size limit of a result from a worker or a client: the message limit between nodes, minus
/// space for the envelope. A larger result would break every connection that carries it.
pub const MAX_RESULT_BYTES: usize = 15 << 20;

/// Makes `result` ready to store.
///
/// # Errors
/// If one of its paths is not valid, or one of its digests is not of `function`.
pub fn accept_result(function: Function, result: &mut ActionResult) -> Result<(), Invalid> {
    restore_dot_targets(result);
    check(function, result)
}

/// Bazel normalizes the symlink target `.` to the empty string, which no file system accepts.
#[allow(deprecated)]
fn restore_dot_targets(result: &mut ActionResult) {
    let links = (result.output_symlinks.iter_mut())
        .chain(&mut result.output_file_symlinks)
        .chain(&mut result.output_directory_symlinks);
    links.filter(|link| link.target.is_empty()).for_each(|link| link.target.push('.'));
}

/// Checks every path and digest of a result.
// The deprecated fields are what Bazel up to 6 sends.
#[allow(deprecated)]
fn check(function: Function, result: &ActionResult) -> Result<(), Invalid> {
    for (index, file) in result.output_files.iter().enumerate() {
        let at = format!("output_files[{index}]");
        check_path(&file.path, /* may_be_empty */ false).map_err(|error| error.within(&at))?;
        required_digest(function, "digest", file.digest.as_ref())
            .map_err(|error| error.within(&at))?;
    }
    for (index, directory) in result.output_directories.iter().enumerate() {
        let at = format!("output_directories[{index}]");
        check_path(&directory.path, /* may_be_empty */ true).map_err(|error| error.within(&at))?;
        let tree = directory.tree_digest.as_ref();
        let root = directory.root_directory_digest.as_ref();
        // At least one of the two digests must be set, and each that is set must be valid.
        if tree.is_some() || root.is_none() {
            required_digest(function, "tree_digest", tree).map_err(|error| error.within(&at))?;
        }
        if root.is_some() {
            required_digest(function, "root_directory_digest", root)
                .map_err(|error| error.within(&at))?;
        }
    }
    for (field, links) in [
        ("output_symlinks", &result.output_symlinks),
        ("output_file_symlinks", &result.output_file_symlinks),
        ("output_directory_symlinks", &result.output_directory_symlinks),
    ] {
        for (index, link) in links.iter().enumerate() {
            let at = format!("{field}[{index}]");
            check_path(&link.path, /* may_be_empty */ false).map_err(|error| error.within(&at))?;
            if link.target.contains('\0') {
                return Err(Invalid::new("target", "contains NUL").within(&at));
            }
        }
    }
    for (field, digest) in
        [("stdout_digest", &result.stdout_digest), ("stderr_digest", &result.stderr_digest)]
    {
        if digest.is_some() {
            required_digest(function, field, digest.as_ref())?;
        }
    }
    Ok(())
}

/// Accepts the paths that `Execute` accepts as outputs. They are relative to the action's working
/// directory, which a result does not state, so it is assumed to be deep enough for every `..`.
fn check_path(path: &str, may_be_empty: bool) -> Result<(), Invalid> {
    if path.is_empty() && !may_be_empty {
        return Err(Invalid::new("path", "is empty"));
    }
    let depth = path.split('/').filter(|segment| *segment == "..").count();
    let working_directory = OutputPath::new(&vec!["_"; depth].join("/"))?;
    OutputPath::resolve(&working_directory, path).map(drop)
}
