//! Checks that no symlink of a finished tree resolves to a path above its root.
//!
//! A target can pass through other symlinks (`a/b -> ..`, `c -> a/b/..`), which may come later in
//! an archive. So the check follows links as the kernel does, after the last entry.

use std::ptr;

use bbb_reapi::FileName;

use super::error::{UnpackError, bad_entry};

/// The most symlinks that may be followed within each other, as on Linux.
const MAX_NESTED_LINKS: usize = 40;

/// The most path segments that are resolved for one tree. Without this limit, a chain of links that
/// each name the next one twice would take exponential time.
const MAX_SEGMENTS: u64 = 32 << 20;

/// A directory of a finished tree.
pub(super) trait LinkTree {
    /// The subdirectory called `name`.
    fn directory(&self, name: &FileName) -> Option<&Self>;
    /// The target of the symlink called `name`.
    fn target(&self, name: &FileName) -> Option<&str>;
    /// The names of all subdirectories and symlinks. May include files.
    fn names(&self) -> impl Iterator<Item = &FileName>;
}

/// Checks all symlinks below `root`.
///
/// # Errors
/// If a link leaves `root`, or a limit is exceeded.
pub(super) fn check_links(root: &impl LinkTree) -> Result<(), UnpackError> {
    check_with_limit(root, MAX_SEGMENTS)
}

fn check_with_limit(root: &impl LinkTree, max_segments: u64) -> Result<(), UnpackError> {
    let mut resolver = Resolver { following: Vec::new(), segments_left: max_segments };
    let Err((path, reason)) = resolver.check(root, &mut Vec::new()) else { return Ok(()) };
    let what = match reason {
        Unresolved::Escapes => "is a symbolic link that leaves the archive".to_owned(),
        Unresolved::TooNested => {
            format!("starts a chain of over {MAX_NESTED_LINKS} symbolic links")
        }
        Unresolved::Loops | Unresolved::TooLong => {
            let what = format!("{max_segments} path segments to follow in symbolic links");
            return Err(UnpackError::LimitExceeded(what));
        }
    };
    Err(bad_entry(path.as_bytes(), what))
}

/// Why a link resolves to no path within the root.
enum Unresolved {
    Escapes,
    /// The link leads nowhere, which is harmless.
    Loops,
    /// `MAX_NESTED_LINKS` is exceeded.
    TooNested,
    /// The tree's budget of path segments is used up.
    TooLong,
}

/// The directories from the root to a path. `None` is a file or an absent name. These count as
/// empty directories, because an action may create one there.
type Position<'a, T> = Vec<Option<&'a T>>;

struct Resolver<'a> {
    /// The targets that are being followed, outermost first.
    following: Vec<&'a str>,
    segments_left: u64,
}

impl<'a> Resolver<'a> {
    /// Checks the links below `directory`, whose parents are `position`. An error has the link's
    /// path. The unpacker's depth limit bounds the recursion.
    fn check<T: LinkTree>(
        &mut self,
        directory: &'a T,
        position: &mut Position<'a, T>,
    ) -> Result<(), (String, Unresolved)> {
        position.push(Some(directory));
        for name in directory.names() {
            if let Some(child) = directory.directory(name) {
                let checked = self.check(child, position);
                checked.map_err(|(path, reason)| (format!("{}/{path}", name.as_str()), reason))?;
            } else if let Some(target) = directory.target(name) {
                self.following.clear();
                match self.follow(target, &mut position.clone()) {
                    Ok(()) | Err(Unresolved::Loops) => {}
                    Err(reason) => return Err((name.as_str().to_owned(), reason)),
                }
            }
        }
        position.pop();
        Ok(())
    }

    /// Moves `position` from the directory of a link to its target.
    fn follow<T: LinkTree>(
        &mut self,
        target: &'a str,
        position: &mut Position<'a, T>,
    ) -> Result<(), Unresolved> {
        // Each link owns its target, so the address identifies the link.
        if self.following.iter().any(|outer| ptr::eq(*outer, target)) {
            return Err(Unresolved::Loops);
        }
        if self.following.len() == MAX_NESTED_LINKS {
            return Err(Unresolved::TooNested);
        }
        if target.starts_with('/') {
            return Err(Unresolved::Escapes);
        }
        self.following.push(target);
        for segment in target.split('/') {
            self.segments_left = self.segments_left.checked_sub(1).ok_or(Unresolved::TooLong)?;
            match segment {
                "" | "." => {}
                ".." if position.len() == 1 => return Err(Unresolved::Escapes),
                ".." => _ = position.pop(),
                name => {
                    let entry = position.last().copied().flatten().zip(FileName::new(name).ok());
                    match entry.as_ref().and_then(|(parent, name)| parent.target(name)) {
                        Some(target) => self.follow(target, position)?,
                        None => {
                            position.push(entry.and_then(|(parent, name)| parent.directory(&name)));
                        }
                    }
                }
            }
        }
        self.following.pop();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, fs, os::unix::fs::symlink};

    use proptest::{collection::vec, prelude::*, sample::select};

    use super::*;

    #[derive(Default)]
    struct Tree {
        directories: BTreeMap<FileName, Tree>,
        links: BTreeMap<FileName, String>,
    }

    impl LinkTree for Tree {
        fn directory(&self, name: &FileName) -> Option<&Self> {
            self.directories.get(name)
        }

        fn target(&self, name: &FileName) -> Option<&str> {
            self.links.get(name).map(String::as_str)
        }

        fn names(&self) -> impl Iterator<Item = &FileName> {
            self.directories.keys().chain(self.links.keys())
        }
    }

    fn tree(links: impl IntoIterator<Item = (String, String)>) -> Tree {
        let name = |name| FileName::new(name).unwrap();
        let mut root = Tree::default();
        let links: Vec<_> = links.into_iter().collect();
        for (path, target) in &links {
            let (parent, link) = match path.split_once('/') {
                Some((parent, link)) => (root.directories.entry(name(parent)).or_default(), link),
                None => (&mut root, path.as_str()),
            };
            parent.links.insert(name(link), target.clone());
        }
        root
    }

    #[test]
    fn long_and_exponential_chains_are_refused() {
        let chain = |len: u32, target: fn(u32) -> String| {
            let root = tree(
                (0..len)
                    .map(|at| (format!("l{at}"), target(at + 1)))
                    .chain([(format!("l{len}"), ".".into())]),
            );
            check_with_limit(&root, 10_000).map_err(|error| error.to_string())
        };
        assert_eq!(chain(39, |next| format!("l{next}")), Ok(()));
        assert!(chain(40, |next| format!("l{next}")).unwrap_err().contains("chain of over 40"));
        let doubled = chain(30, |next| format!("l{next}/l{next}"));
        assert!(doubled.unwrap_err().contains("10000 path segments"));
    }

    proptest! {
        #[test]
        fn no_link_of_an_accepted_tree_leaves_it_on_a_file_system(
            targets in vec(vec(select(&["..", ".", "a", "a", "l", "l", "m"][..]), 1..4), 3),
        ) {
            let paths = ["a/l", "a/m", "l"].map(str::to_owned);
            let links: Vec<_> = paths.into_iter().zip(targets.iter().map(|it| it.join("/"))).collect();
            if check_links(&tree(links.clone())).is_ok() {
                let folder = tempfile::tempdir().unwrap();
                let root = folder.path().canonicalize().unwrap();
                fs::create_dir(root.join("a")).unwrap();
                for (path, target) in &links {
                    symlink(target, root.join(path)).unwrap();
                }
                for real in links.iter().flat_map(|(path, _)| root.join(path).canonicalize()) {
                    prop_assert!(real.starts_with(&root), "{real:?}");
                }
            }
        }
    }
}
