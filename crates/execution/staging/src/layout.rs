//! The second step of staging: creates the directories, symlinks, whiteouts and empty files of a
//! [`Plan`]. `fill` writes the contents later. All functions block.
//!
//! Entries are created in the order of their `Directory` message, not in the order in which their
//! content arrives, because XFS and Btrfs list a directory in the order of creation.

use std::io;

use bbb_reads::SubtreeEntry;
use bbb_reapi::Directory;

use crate::{
    error::Error,
    node::join,
    plan::{Origin, Plan, PlannedDirectory},
    tree_writer::TreeWriter,
};

/// When the files of a plan are created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileCreation {
    /// As empty files, which get their content later.
    WithDirectories,
    /// For hard links, and for the clones of macOS, neither of which can fill an existing file.
    WithContent,
}

impl Plan {
    /// Creates or moves in all entries, in the empty folder of `writer`.
    pub(crate) fn lay_out(
        &self,
        writer: &mut TreeWriter,
        files: FileCreation,
    ) -> Result<(), Error> {
        self.directories.iter().try_for_each(|planned| planned.lay_out(writer, files))
    }

    /// Remembers the inode of each new directory.
    pub(crate) fn record_inodes(&self, writer: &mut TreeWriter) -> io::Result<()> {
        for PlannedDirectory { path, node, .. } in &self.directories {
            let inode = rustix::fs::fstat(writer.directory(path)?)?.st_ino;
            node.inode.get_or_init(|| inode);
        }
        Ok(())
    }

    /// Sets the modes and times of the directories. Call it last: a new entry changes the time.
    pub(crate) fn finish_directories(&self, writer: &mut TreeWriter) -> Result<(), Error> {
        // A mode may forbid entering the directory, so children come first.
        let set =
            self.directories.iter().rev().try_for_each(|planned| {
                writer.finish_directory(&planned.path, Some(&planned.tree))
            });
        set.map_err(|error| Error::fault("set the properties of a directory", error))
    }
}

impl PlannedDirectory {
    /// Creates or moves in its entries. Its parent must be laid out.
    pub(crate) fn lay_out(
        &self,
        writer: &mut TreeWriter,
        files: FileCreation,
    ) -> Result<(), Error> {
        let path = self.path.as_str();
        let fault = |name, error| creation_error(path, &self.node.directory, name, error);
        for ((name, entry), origin) in SubtreeEntry::all_of(&self.tree).zip(&self.origins) {
            let made = match (origin, entry) {
                (Origin::Base, _) => Ok(()),
                (Origin::Moved(from), _) => writer.move_in(&from.layer, &from.path, path, name),
                (_, SubtreeEntry::File(_)) if files == FileCreation::WithContent => Ok(()),
                (_, SubtreeEntry::File(_)) => writer.make_empty_file(path, name).map(drop),
                (_, SubtreeEntry::Symlink(symlink)) => writer.make_symlink(path, symlink),
                (_, SubtreeEntry::Directory(_)) => writer.make_directory(path, name),
            };
            made.map_err(|error| fault(name, error))?;
        }
        for name in self.whiteouts.iter().map(|name| name.as_str()) {
            writer.make_whiteout(path, name.as_bytes()).map_err(|error| fault(name, error))?;
        }
        Ok(())
    }
}

/// The error for the entry `name` of the `directory` at `path`.
///
/// Names in a directory are unique, so `AlreadyExists` means that the file system treats two as
/// equal. A Mac's file system ignores how an accent is encoded, and usually also case.
pub(crate) fn creation_error(
    path: &str,
    directory: &Directory,
    name: &str,
    error: io::Error,
) -> Error {
    let input = join(path, name);
    if error.kind() != io::ErrorKind::AlreadyExists {
        return Error::fault(format!("stage the input {input}"), error);
    }
    let is_twin = |other: &&str| *other != name && other.to_lowercase() == name.to_lowercase();
    Error::Unsuitable(match directory.names().map(|name| name.as_str()).find(is_twin) {
        Some(twin) => format!(
            "the inputs {} and {input} differ only by case, which the worker's file system ignores; \
             rename one, or put the worker's --cache_dir on a case-sensitive volume",
            join(path, twin)
        ),
        None => format!(
            "the worker's file system takes the input {input:?} for another one in its directory; rename one"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_trees::NodeSpec;

    /// A name that exists beforehand stands in for a file system that folds two names into one.
    #[tokio::test]
    async fn names_that_the_file_system_takes_for_one_are_refused() {
        for (first, second, words) in [
            ("\u{c4}b", "\u{e4}B", "the inputs \u{c4}b and \u{e4}B differ only by case"),
            ("e\u{301}", "\u{e9}", "for another one in its directory"),
        ] {
            for node in [NodeSpec::file("x"), NodeSpec::directory([]), NodeSpec::symlink("x")] {
                let tree = NodeSpec::directory([(first, node.clone()), (second, node)]);
                let root = tempfile::tempdir().unwrap();
                std::fs::create_dir(root.path().join(second)).unwrap();
                let writer = &mut TreeWriter::open(root.path()).unwrap();
                let plan = Plan::new(&tree.build().await, None, &mut |_, _, _| None);
                let error = plan.lay_out(writer, FileCreation::WithDirectories).unwrap_err();
                assert!(error.to_string().contains(words), "{error}");
            }
        }
    }
}
