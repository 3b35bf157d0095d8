//! Finds an action's outputs in the exec root, before `upload` hashes and stores them.
//!
//! Choices where REAPI is unspecific:
//! - Sockets, FIFOs and devices are omitted, and the response's message names them.
//! - A name or symlink target that is not UTF-8 cannot be encoded, so the action fails with
//!   FAILED_PRECONDITION instead of returning an incomplete result.
//! - For `output_files` and `output_directories`, a symlink must resolve to the declared kind. A
//!   symlink that dangles or leaves the input root is accepted unchecked.
//! - Symlinks among an output's parents are followed as long as they stay inside the root.
//!
//! The exec root is only read through [`ExecRootView`], whose calls do blocking I/O.

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
    time::SystemTime,
};

use bbb_digest::Digest;
use bbb_reads::SubtreeEntry;
use bbb_reapi::{FileName, NodeProperties, Output, OutputPath, Outputs};
use bbb_sandbox_api::{ExecRoot, ExecRootEntry, ExecRootView, FileKind, Origin};

use crate::{error::Error, load::LoadedAction};

/// How many nodes the outputs of one action may have.
const MAX_NODES: usize = 1 << 20;

/// Bounds the total size of output names, paths and symlink targets, which stay in memory until the
/// result is built.
const MAX_TEXT_BYTES: usize = 128 << 20;

/// How many notes are kept; an action can leave any number of sockets.
const MAX_NOTES: usize = 20;

/// How many folders an output may be nested in.
const MAX_DEPTH: usize = 512;

/// The longest host path of an output, including the terminator (`PATH_MAX`). A command can create
/// longer ones through relative paths.
const MAX_PATH_LEN: usize = 4096;

/// An action and the exec root to search for its outputs.
pub(crate) struct OutputContext<'a> {
    pub(crate) loaded: &'a LoadedAction,
    pub(crate) root: &'a ExecRoot,
    pub(crate) view: ExecRootView,
    /// The path at which the command saw the exec root.
    pub(crate) mount_point: &'a Path,
}

/// The outputs found in an exec root.
#[derive(Debug, Default)]
pub(crate) struct OutputScan {
    /// The outputs that exist, in declaration order.
    pub(crate) outputs: Vec<FoundOutput>,
    /// All output files, indexed by [`OutputNode::File`].
    pub(crate) files: Vec<OutputFile>,
    /// The length of those that need hashing. Holes count, because the store fills them.
    pub(crate) written_bytes: u64,
    /// Messages about omitted outputs.
    pub(crate) notes: Vec<String>,
    /// The number of omitted outputs beyond `MAX_NOTES`.
    pub(crate) further_notes: usize,
    /// The first reason why the outputs are invalid.
    pub(crate) problem: Option<String>,
    nodes: usize,
    text_bytes: usize,
}

/// A declared output that exists.
#[derive(Debug)]
pub(crate) struct FoundOutput {
    /// The path as the command declares it.
    pub(crate) path: Box<str>,
    pub(crate) declared: DeclaredKind,
    /// Whether it is a directory, or a symlink to one inside the exec root.
    pub(crate) leads_to_directory: bool,
    pub(crate) found: OutputNode,
}

/// The kind that the command declared for an output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeclaredKind {
    Path,
    File,
    Directory,
}

/// An output, or a node inside an output directory.
#[derive(Debug)]
pub(crate) enum OutputNode {
    File { index: usize, is_executable: bool, properties: NodeProperties },
    Directory { entries: Vec<(FileName, OutputNode)>, properties: NodeProperties },
    Symlink { target: String, properties: NodeProperties },
}

/// A file among the outputs.
#[derive(Debug)]
pub(crate) enum OutputFile {
    /// An unmodified input, which needs neither hashing nor copying.
    Unchanged(Digest),
    /// Made by the action.
    Created(PathBuf),
}

impl OutputScan {
    /// Looks up all outputs that the command declares.
    pub(crate) fn of(context: &OutputContext<'_>) -> Result<Self, Error> {
        let mut scan = Self::default();
        let declared: Vec<(&Output, DeclaredKind)> = match &context.loaded.command.outputs {
            Outputs::Paths(paths) => paths.iter().map(|path| (path, DeclaredKind::Path)).collect(),
            Outputs::Legacy { files, directories } => (files.iter())
                .map(|path| (path, DeclaredKind::File))
                .chain(directories.iter().map(|path| (path, DeclaredKind::Directory)))
                .collect(),
        };
        for (output, declared) in declared {
            let at = Path::new(output.path.as_str());
            let Some(entry) = context.view.look_up(at).map_err(unreadable)? else { continue };
            let kind = match &entry.kind {
                FileKind::Link(target) => end_of_link(context, at, target),
                kind => Some(kind.clone()),
            };
            scan.check_kind(&output.declared, declared, &entry, kind.as_ref());
            if let Some(found) = scan.node(context, at, &entry, 0)? {
                let path = output.declared.clone();
                let leads_to_directory = matches!(kind, Some(FileKind::Folder));
                scan.outputs.push(FoundOutput { path, declared, leads_to_directory, found });
            }
        }
        Ok(scan)
    }

    /// Whether a directory is among the outputs.
    pub(crate) fn has_directories(&self) -> bool {
        self.outputs.iter().any(|output| matches!(output.found, OutputNode::Directory { .. }))
    }

    /// Records a problem if `kind`, which the output is or links to, is not the declared kind.
    fn check_kind(
        &mut self,
        path: &str,
        declared: DeclaredKind,
        entry: &ExecRootEntry,
        kind: Option<&FileKind>,
    ) {
        let is_link = matches!(entry.kind, FileKind::Link(_));
        let (wrong, right) = match (declared, kind) {
            (DeclaredKind::File, Some(FileKind::Folder)) => ("a directory", "a file"),
            (DeclaredKind::Directory, Some(FileKind::File)) => ("a file", "a directory"),
            _ => return,
        };
        let link = if is_link { "a symlink to " } else { "" };
        self.record_problem(format!("output {path} is {link}{wrong}, but was declared as {right}"));
    }

    /// Scans one output node. Returns `None` if it is omitted.
    fn node(
        &mut self,
        context: &OutputContext<'_>,
        at: &Path,
        entry: &ExecRootEntry,
        depth: usize,
    ) -> Result<Option<OutputNode>, Error> {
        self.nodes += 1;
        if self.nodes > MAX_NODES || depth > MAX_DEPTH {
            self.record_problem(format!(
                "outputs have more than {MAX_NODES} nodes or are nested deeper than {MAX_DEPTH}; put them into an archive"
            ));
            return Ok(None);
        }
        let properties = properties(context.loaded, entry);
        match &entry.kind {
            FileKind::File if entry.origin.path().as_os_str().len() >= MAX_PATH_LEN => {
                self.record_problem(format!("an output has a path of over {MAX_PATH_LEN} bytes"));
                Ok(None)
            }
            FileKind::File if !self.reserve_text(entry.origin.path().as_os_str()) => Ok(None),
            FileKind::File => {
                let file = output_file(context, entry);
                if matches!(file, OutputFile::Created(_)) {
                    self.written_bytes = self.written_bytes.saturating_add(entry.size_bytes);
                }
                self.files.push(file);
                let index = self.files.len() - 1;
                let is_executable = entry.mode & 0o111 != 0;
                Ok(Some(OutputNode::File { index, is_executable, properties }))
            }
            FileKind::Link(target) if !self.reserve_text(target) => Ok(None),
            FileKind::Link(target) => match target.to_str() {
                Some(target) => {
                    Ok(Some(OutputNode::Symlink { target: target.to_owned(), properties }))
                }
                None => {
                    self.record_problem(format!(
                        "the target of symlink {} is not UTF-8",
                        at.display()
                    ));
                    Ok(None)
                }
            },
            FileKind::Folder => {
                let entries = self.entries(context, at, depth)?;
                Ok(Some(OutputNode::Directory { entries, properties }))
            }
            FileKind::Special => {
                let what = "is a socket, FIFO or device and was left out";
                if self.notes.len() < MAX_NOTES {
                    self.notes.push(format!("output {} {what}", at.display()));
                } else {
                    self.further_notes += 1;
                }
                Ok(None)
            }
        }
    }

    fn entries(
        &mut self,
        context: &OutputContext<'_>,
        at: &Path,
        depth: usize,
    ) -> Result<Vec<(FileName, OutputNode)>, Error> {
        let mut entries = Vec::new();
        for (name, entry) in context.view.list(at).map_err(unreadable)?.unwrap_or_default() {
            let at = at.join(&name);
            let Some(name) = name.to_str().and_then(|name| FileName::new(name).ok()) else {
                self.record_problem(format!(
                    "the name of output {} is not UTF-8; rename it",
                    at.display()
                ));
                continue;
            };
            if let Some(found) = self.node(context, &at, &entry, depth + 1)?
                && self.reserve_text(name.as_str().as_ref())
            {
                entries.push((name, found));
            }
            if self.nodes > MAX_NODES {
                break;
            }
        }
        Ok(entries)
    }

    /// Counts `text` against `MAX_TEXT_BYTES` and returns whether it fits.
    fn reserve_text(&mut self, text: &OsStr) -> bool {
        self.text_bytes = self.text_bytes.saturating_add(text.len());
        let fits = self.text_bytes <= MAX_TEXT_BYTES;
        if !fits {
            self.record_problem(format!(
                "names, paths and targets of outputs have more than {MAX_TEXT_BYTES} bytes; put them into an archive"
            ));
        }
        fits
    }

    /// Records `problem` unless one is already recorded.
    fn record_problem(&mut self, problem: String) {
        self.problem.get_or_insert(problem);
    }
}

/// The kind of a symlink's final target, if it exists inside the root.
fn end_of_link(context: &OutputContext<'_>, at: &Path, target: &OsStr) -> Option<FileKind> {
    // The same limit as the kernel's.
    const MAX_LINKS: usize = 40;
    let mut from = at.to_owned();
    let mut target = target.to_owned();
    for _ in 0..MAX_LINKS {
        let path = Path::new(&target);
        from = match bbb_sandbox_api::below_exec_root(path, context.mount_point) {
            Some(inside) => inside.to_owned(),
            None if path.is_absolute() => return None,
            None => from.parent().unwrap_or(Path::new("")).join(path),
        };
        // A target that cannot be resolved (a loop, an overlong name) still makes a valid symlink.
        match context.view.look_up(&from).ok().flatten().map(|entry| entry.kind) {
            Some(FileKind::Link(next)) => target = next,
            kind => return kind,
        }
    }
    None
}

fn unreadable(error: bbb_sandbox_api::ViewError) -> Error {
    Error::fault("scan the outputs", error)
}

fn properties(loaded: &LoadedAction, entry: &ExecRootEntry) -> NodeProperties {
    let command = &loaded.command;
    let is_link = matches!(entry.kind, FileKind::Link(_));
    let mtime = entry.modified.max(SystemTime::UNIX_EPOCH);
    NodeProperties {
        unix_mode: (command.wants_unix_mode && !is_link).then_some(entry.mode & 0o777),
        mtime: command.wants_mtime.then_some(mtime),
    }
}

/// Classifies an output file. A file from a lower overlay layer is an unmodified input.
fn output_file(context: &OutputContext<'_>, entry: &ExecRootEntry) -> OutputFile {
    let path = entry.origin.path();
    match unchanged(context, &entry.origin) {
        Some(digest) => OutputFile::Unchanged(digest),
        None => OutputFile::Created(path.to_owned()),
    }
}

fn unchanged(context: &OutputContext<'_>, origin: &Origin) -> Option<Digest> {
    let (Origin::Lower(path), ExecRoot::Overlay { lowers, .. }) = (origin, context.root) else {
        return None;
    };
    let inside = lowers.iter().find_map(|lower| path.strip_prefix(lower).ok())?;
    let inside = OutputPath::new(inside.to_str()?).ok()?;
    match context.loaded.inputs.at(&inside) {
        Some(SubtreeEntry::File(file)) => Some(file.digest),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_text_size_is_bounded() {
        let mut scan = OutputScan::default();
        let half = "x".repeat(MAX_TEXT_BYTES / 2);
        assert!(scan.reserve_text(half.as_ref()) && scan.reserve_text(half.as_ref()));
        assert_eq!(scan.problem, None);
        assert!(!scan.reserve_text("x".as_ref()) && !scan.reserve_text(half.as_ref()));
        assert!(scan.problem.unwrap().contains("targets"));
    }
}
