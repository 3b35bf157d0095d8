//! Checks an action whose input root is mounted at `/`. Its inputs then share `tmp`, `sys`, `proc`
//! and `dev` with the sandbox's own mounts, and no mount may silently hide an input or an output.

use bbb_platform::names::INPUT_ROOT;
use bbb_reads::SubtreeEntry;
use bbb_reapi::{Command, Invalid, OutputPath};
use bbb_sandbox_api::SkippedMounts;
use bbb_staging::InputTree;
use bbb_store::Subtree;

/// Root file system images carry these names in `dev` as symlinks, empty files or empty
/// directories.
const DEVICE_PLACEHOLDERS: &[&str] = &[
    "console", "core", "fd", "full", "mqueue", "null", "ptmx", "pts", "random", "shm", "stderr",
    "stdin", "stdout", "tty", "urandom", "zero",
];

/// The directories that the action uses, and that the sandbox must therefore not mount over.
///
/// # Errors
/// If the action uses `proc` or `dev`, which are always mounted, or if a mount point is not a
/// directory.
pub(crate) fn plan(inputs: &InputTree, command: &Command) -> Result<SkippedMounts, Invalid> {
    for name in ["proc", "dev", "tmp"] {
        if let Some(SubtreeEntry::File(_) | SubtreeEntry::Symlink(_)) =
            inputs.at(&OutputPath::new(name)?)
        {
            let what = format!("with {INPUT_ROOT}=/ its {name} must be a directory or absent");
            return Err(Invalid::new("action.input_root_digest", what));
        }
    }
    for name in ["proc", "dev"] {
        if let Some((field, path)) = first_use(name, inputs, command) {
            let what = format!(
                "with {INPUT_ROOT}=/ the sandbox mounts its own /{name}, which would hide {path}; use another directory"
            );
            return Err(Invalid::new(field, what));
        }
    }
    let is_used = |name| first_use(name, inputs, command).is_some();
    Ok(SkippedMounts { tmp: is_used("tmp"), sys: is_used("sys") })
}

/// A path of the action in the top-level directory `name`, with the field that declares it.
fn first_use(name: &str, inputs: &InputTree, command: &Command) -> Option<(&'static str, String)> {
    let placeholders = if name == "dev" { DEVICE_PLACEHOLDERS } else { &[] };
    if let Some(entry) = inputs.child(name).and_then(|tree| first_entry(tree, placeholders)) {
        return Some(("action.input_root_digest", format!("{name}/{entry}")));
    }
    let outputs = command.outputs.iter().map(|output| ("command.output_paths", &output.path));
    outputs
        .chain([("command.working_directory", &command.working_directory)])
        .find(|(_, path)| path.segments().next() == Some(name))
        .map(|(field, path)| (field, path.as_str().to_owned()))
}

/// The name of an entry of `tree`, other than the `placeholders` without content.
fn first_entry<'a>(tree: &'a Subtree, placeholders: &[&str]) -> Option<&'a str> {
    let directory = tree.directory();
    let files = directory.files.iter().map(|file| (&file.name, file.digest.is_empty()));
    let directories = tree.children().map(|(node, below)| (&node.name, below.totals().nodes == 0));
    let symlinks = directory.symlinks.iter().map(|symlink| (&symlink.name, true));
    (files.chain(directories).chain(symlinks))
        .find(|(name, is_empty)| !(*is_empty && placeholders.contains(&name.as_str())))
        .map(|(name, _)| name.as_str())
}
