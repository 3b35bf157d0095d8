//! [`InputTree`]: an action's parsed input tree, checked against the limits of staging. It also
//! looks up paths, and finds the directories to create for the outputs.

use std::{
    collections::{BTreeSet, HashSet},
    ops::Deref,
    sync::Arc,
};

use bbb_reads::SubtreeEntry;
use bbb_reapi::{Invalid, OutputPath, Outputs};
use bbb_store::Subtree;

use crate::size::StagingCost;

/// The limit on files, directories and symlinks in a tree. `Directory` messages form a DAG, so a
/// few of them can expand to more than any disk holds.
const MAX_NODES: u64 = 1 << 21;

/// The longest path below the input root in bytes, terminator included (`PATH_MAX`).
const MAX_PATH_LEN: usize = 4096;

/// A whole input tree that can be staged.
#[derive(Clone, Debug)]
pub struct InputTree(Arc<Subtree>);

impl InputTree {
    /// Checks a tree.
    ///
    /// # Errors
    /// If it has too many nodes or its paths are too long.
    pub fn new(tree: Arc<Subtree>) -> Result<Self, Invalid> {
        let too_large = |what: String| Err(Invalid::new("action.input_root_digest", what));
        let totals = tree.totals();
        if totals.nodes > MAX_NODES {
            return too_large(format!("has more than {MAX_NODES} nodes"));
        }
        if totals.path_len >= MAX_PATH_LEN {
            return too_large(format!("has a path of over {MAX_PATH_LEN} bytes"));
        }
        Ok(Self(tree))
    }

    /// Looks up a path without following symlinks.
    pub fn at(&self, path: &OutputPath) -> Option<SubtreeEntry<'_>> {
        let mut entry = SubtreeEntry::Directory(&self.0);
        for segment in path.segments() {
            let SubtreeEntry::Directory(directory) = entry else { return None };
            entry = SubtreeEntry::named(directory, segment)?;
        }
        Some(entry)
    }

    /// The parents of all outputs, and the working directory if the tree lacks it. Sorted, so
    /// parents come first.
    ///
    /// The API requires the working directory to be an input, but reclient sends one that only
    /// holds outputs.
    ///
    /// # Errors
    /// If an input file or symlink is where a directory must be.
    pub fn directories_to_make(
        &self,
        working_directory: &OutputPath,
        outputs: &Outputs,
    ) -> Result<Vec<OutputPath>, Invalid> {
        let mut directories = BTreeSet::new();
        if !matches!(self.at(working_directory), Some(SubtreeEntry::Directory(_))) {
            self.add_with_parents(&mut directories, Some(working_directory.clone())).map_err(
                |obstacle| {
                    let what =
                        format!("{working_directory} cannot be a directory because of {obstacle}");
                    Invalid::new("command.working_directory", what)
                },
            )?;
        }
        for output in outputs.iter() {
            self.add_with_parents(&mut directories, output.path.parent()).map_err(|obstacle| {
                let what = format!("{} would be below {obstacle}", output.declared);
                Invalid::new("command.output_paths", what)
            })?;
        }
        Ok(directories.into_iter().collect())
    }

    /// Splits the root's entries into the smallest that fit into `max_bytes` of disk, and the rest.
    /// `None` if all fit.
    pub(crate) fn split(&self, max_bytes: u64) -> Option<(Self, Self)> {
        if StagingCost::of_tree(self.totals()).disk_bytes <= max_bytes {
            return None;
        }
        let sized = SubtreeEntry::all_of(self)
            .map(|(name, entry)| (StagingCost::of_entry(entry).disk_bytes, name));
        let mut free_bytes = max_bytes;
        let fitting = sized.collect::<BTreeSet<_>>().into_iter().map_while(|(bytes, name)| {
            free_bytes = free_bytes.checked_sub(bytes)?;
            Some(name)
        });
        let small: HashSet<_> = fitting.collect();
        let part = |is_small| Self(self.filtered(|name| small.contains(name) == is_small));
        Some((part(true), part(false)))
    }

    /// The size of the files that repeat the content of another one.
    pub(crate) fn repeated_bytes(&self) -> u64 {
        let mut blobs = HashSet::new();
        let mut pending = vec![&self.0];
        while let Some(tree) = pending.pop() {
            blobs.extend(tree.directory().files.iter().map(|file| file.digest));
            pending.extend(tree.children().map(|(_, below)| below));
        }
        blobs.iter().fold(self.totals().bytes, |left, blob| left.saturating_sub(blob.size_bytes()))
    }

    /// Adds a directory and its parents, or describes the input that is in the way.
    fn add_with_parents(
        &self,
        directories: &mut BTreeSet<OutputPath>,
        directory: Option<OutputPath>,
    ) -> Result<(), String> {
        for path in std::iter::successors(directory, OutputPath::parent) {
            if path.is_empty() || !directories.insert(path.clone()) {
                break;
            }
            match self.at(&path) {
                Some(SubtreeEntry::File(_)) => {
                    return Err(format!("{path}, a file of the input tree"));
                }
                Some(SubtreeEntry::Symlink(_)) => {
                    return Err(format!("{path}, a symlink of the input tree"));
                }
                Some(SubtreeEntry::Directory(_)) | None => {}
            }
        }
        Ok(())
    }
}

impl Deref for InputTree {
    type Target = Arc<Subtree>;

    fn deref(&self) -> &Arc<Subtree> {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use bbb_reapi::{Output, OutputPath};

    use super::*;
    use crate::test_trees::NodeSpec;

    fn path(path: &str) -> OutputPath {
        OutputPath::new(path).unwrap()
    }

    async fn tree() -> InputTree {
        let below = || NodeSpec::directory([("f", NodeSpec::file("x"))]);
        let root = NodeSpec::directory([
            ("f", NodeSpec::file("x")),
            ("a", below()),
            ("b", below()),
            ("link", NodeSpec::symlink("a")),
        ]);
        InputTree::new(root.build().await).unwrap()
    }

    #[tokio::test]
    async fn parents_of_outputs_come_outermost_first_and_are_no_files() {
        let tree = tree().await;
        let output = |at: &&str| Output { declared: (*at).into(), path: path(at) };
        let outputs = |paths: &[&str]| Outputs::Paths(paths.iter().map(output).collect());
        let parents = tree.directories_to_make(&path(""), &outputs(&["a/x/y/z", "a/o"])).unwrap();
        assert_eq!(parents, [path("a"), path("a/x"), path("a/x/y")]);
        for bad in ["f/x", "link/x", "a/f/x/y"] {
            assert!(tree.directories_to_make(&path(""), &outputs(&[bad])).is_err(), "{bad}");
        }
        // An output may take the place of an input.
        assert!(tree.directories_to_make(&path(""), &outputs(&["f", "link", "a"])).is_ok());
    }

    #[tokio::test]
    async fn a_working_directory_is_made_unless_an_input_is_in_the_way() {
        let tree = tree().await;
        let made = |at| tree.directories_to_make(&path(at), &Outputs::Paths(Vec::new()));
        assert_eq!(made("").unwrap(), []);
        assert_eq!(made("a").unwrap(), []);
        assert_eq!(made("a/new").unwrap(), [path("a"), path("a/new")]);
        for bad in ["f", "link", "link/x", "a/f", "a/f/x"] {
            assert!(made(bad).is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn a_path_that_is_too_long_is_refused() {
        let mut deep = NodeSpec::file("x");
        for _ in 0..17 {
            deep = NodeSpec::directory([("n".repeat(250).as_str(), deep)]);
        }
        assert!(InputTree::new(deep.build().await).is_err());
    }
}
