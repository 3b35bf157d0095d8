//! Prepares the topmost (`upper`) and the lowest (`order`) layer of an action's overlay, so that
//! its directories have the same listing order and size as in a plain folder.
//!
//! Overlayfs lists a merged directory in the order of its lowest layer, and gives it the size of
//! its topmost one. Left alone, both would show in archives and to `du`, and would depend on which
//! base the worker happened to have. All functions block.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bbb_reads::SubtreeEntry;
use bbb_reapi::OutputPath;
use bbb_sandbox_api::ExecRoot;
use bbb_store::Subtree;

use crate::{
    node::{ancestors, join, split},
    plan::PlannedDirectory,
    times::InputTimes,
    tree_writer::TreeWriter,
};

/// The empty folders that one action's overlay needs.
#[derive(Debug)]
pub struct OverlayFolders {
    /// Receives the command's writes.
    pub upper: PathBuf,
    /// For the kernel's own use.
    pub work: PathBuf,
    /// The lowest layer.
    pub order: PathBuf,
}

/// The contents of one action's overlay.
pub(crate) struct Overlay<'a> {
    pub(crate) tree: &'a Arc<Subtree>,
    /// The delta, if there is one, and the base.
    pub(crate) layers: Vec<PathBuf>,
    /// The directories that exist in both delta and base, parents first.
    pub(crate) merged: Vec<&'a PlannedDirectory>,
    /// The directories that must exist: the parents of outputs, and the working directory.
    pub(crate) directories: &'a [OutputPath],
    pub(crate) outputs: &'a [OutputPath],
    pub(crate) times: InputTimes,
}

impl Overlay<'_> {
    pub(crate) fn prepare(mut self, folders: OverlayFolders) -> io::Result<ExecRoot> {
        let OverlayFolders { upper, work, order } = folders;
        if self.merged.iter().any(|merged| merged.names_differ_from_base) {
            self.write_order(&order)?;
            self.layers.push(order);
        }
        self.write_upper(&upper)?;
        Ok(ExecRoot::Overlay { lowers: self.layers, upper, work })
    }

    /// Fixes the listing order of each directory whose names differ from the base's, by repeating
    /// the names in the lowest layer. They are whiteouts only because those are cheap: in the
    /// lowest layer, they hide nothing.
    fn write_order(&self, order: &Path) -> io::Result<()> {
        let mut writer = TreeWriter::open(order)?;
        let changed = self.merged.iter().filter(|merged| merged.names_differ_from_base);
        let paths: BTreeSet<_> = changed.flat_map(|merged| ancestors(&merged.path)).collect();
        for merged in self.merged.iter().filter(|merged| paths.contains(&*merged.path)) {
            for (name, _) in SubtreeEntry::all_of(&merged.tree) {
                if paths.contains(&*join(&merged.path, name)) {
                    writer.make_directory(&merged.path, name)?;
                } else {
                    writer.make_whiteout(&merged.path, name.as_bytes())?;
                }
            }
        }
        Ok(())
    }

    /// Creates the directories that the command needs, and those whose size would otherwise differ
    /// from that in a plain folder.
    fn write_upper(&self, upper: &Path) -> io::Result<()> {
        let lowers = self.layers.iter().map(|layer| TreeWriter::open(layer));
        let mut lowers = lowers.collect::<io::Result<Vec<_>>>()?;
        let mut paths: BTreeSet<_> = self.directories.iter().map(OutputPath::as_str).collect();
        for PlannedDirectory { path, .. } in &self.merged {
            if lowers[0].blocks(path)? != plain_blocks(&mut lowers, path) {
                paths.extend(ancestors(path));
            }
        }
        // Bazel sends an output directory as an empty input, and tools replace it by renaming.
        // Overlayfs allows that only for a directory that hides the one below it.
        let is_empty_input = |path: &&str| {
            !path.is_empty() && self.input_at(path).is_some_and(|it| it.totals().nodes == 0)
        };
        let empty_outputs = self.outputs.iter().map(OutputPath::as_str).filter(is_empty_input);
        paths.extend(empty_outputs.clone());
        paths.remove("");

        let mut writer = TreeWriter::open(upper)?.with_times(self.times);
        for (parent, name) in paths.iter().map(|path| split(path)) {
            writer.make_directory(parent, name)?;
        }
        let merged = paths.iter().filter(|path| self.input_at(path).is_some());
        for parent in merged.map(|path| split(path).0).collect::<BTreeSet<_>>() {
            writer.make_impure(parent)?;
        }
        for path in empty_outputs {
            writer.make_opaque(path)?;
        }
        for path in paths.into_iter().rev().chain([""]) {
            let input = self.input_at(path).map(Arc::as_ref);
            if let Some(input) = input {
                pad(&mut writer, path, input, plain_blocks(&mut lowers, path))?;
            }
            writer.finish_directory(path, input)?;
        }
        Ok(())
    }

    fn input_at(&self, path: &str) -> Option<&Arc<Subtree>> {
        path.split_terminator('/').try_fold(self.tree, |tree, name| tree.child(name))
    }
}

/// The blocks of an input directory in a plain folder. Its lowest layer has exactly its names.
fn plain_blocks(lowers: &mut [TreeWriter], path: &str) -> u64 {
    lowers.iter_mut().rev().find_map(|layer| layer.blocks(path).ok()).unwrap_or(0)
}

/// Grows the directory at `path`, which lies above `input`, to `blocks`, by adding whiteouts, which
/// take space but are not listed.
fn pad(upper: &mut TreeWriter, path: &str, input: &Subtree, blocks: u64) -> io::Result<()> {
    for (number, _) in input.directory().names().enumerate() {
        if upper.blocks(path)? >= blocks {
            break;
        }
        // A name that is not UTF-8 hides no input, and the longest one needs the fewest calls.
        upper.make_whiteout(path, &[b"\xff", format!("{number:0254}").as_bytes()].concat())?;
    }
    Ok(())
}
