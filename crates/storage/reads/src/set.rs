//! [`ReadSet`]: a trie of the input paths that a command has accessed. It decides which input
//! changes matter for reuse, and which inputs a worker prefetches. It holds only paths; `facts.rs`
//! adds their content.

use std::{collections::BTreeMap, ops::BitOr};

/// The most paths in a set, and the most bytes in their last segments.
const MAX_PATHS: usize = 100_000;
const MAX_NAME_BYTES: usize = 4 << 20;

/// The most bytes of [`ReadSet::encode`].
pub(crate) const MAX_ENCODED_BYTES: u64 = (1 + 4 * MAX_PATHS + MAX_NAME_BYTES) as u64;

/// Paths below the input root that were looked up. A path's parents are always among them, and so
/// is the root.
#[derive(Clone, Debug)]
pub struct ReadSet {
    /// By [`PathId`].
    paths: Vec<ReadPath>,
    name_bytes: usize,
    has_overflowed: bool,
}

#[derive(Clone, Debug, Default)]
struct ReadPath {
    marks: AccessMarks,
    children: BTreeMap<Box<str>, PathId>,
}

/// A path of one [`ReadSet`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathId(usize);

/// Flags for how a path was accessed beyond its lookup. The bits are a stored format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AccessMarks(pub(crate) u8);

/// How much of an input a worker prefetches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrefetchSelection {
    /// The input and all its descendants.
    Subtree,
    /// The input itself, and the descendants that the read set selects below this path.
    Path(PathId),
    /// The input is not prefetched.
    Nothing,
}

impl PathId {
    /// The input root.
    pub const ROOT: Self = Self(0);
}

impl AccessMarks {
    /// The path was only looked up.
    pub const NONE: Self = Self(0);
    /// The directory was listed.
    pub const LISTED: Self = Self(1);
    /// The path is a declared output, so the result depends on all inputs at and below it.
    pub const OUTPUT: Self = Self(2);
    /// The file's content is known not to have been read. This affects prefetching, but not the
    /// fingerprint.
    pub const UNREAD: Self = Self(4);
    /// The modes of all files in the directory may have been seen.
    pub const MODES: Self = Self(8);

    pub(crate) const ALL: Self = Self(15);

    /// Whether all of `other` are set.
    pub const fn has(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

impl BitOr for AccessMarks {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl Default for ReadSet {
    fn default() -> Self {
        Self { paths: vec![ReadPath::default()], name_bytes: 0, has_overflowed: false }
    }
}

impl ReadSet {
    /// Adds `name` below `parent`; `marks` are set only if it is new. `None` if the set has
    /// overflowed, or if the name is too long for any input.
    pub fn look_up(&mut self, parent: PathId, name: &str, marks: AccessMarks) -> Option<PathId> {
        if let Some(known) = self.child(parent, name) {
            return Some(known);
        }
        u8::try_from(name.len()).ok()?;
        self.has_overflowed |=
            self.paths.len() >= MAX_PATHS || self.name_bytes + name.len() > MAX_NAME_BYTES;
        if self.has_overflowed {
            return None;
        }
        let id = PathId(self.paths.len());
        self.name_bytes += name.len();
        self.paths.push(ReadPath { marks, ..ReadPath::default() });
        self.paths[parent.0].children.insert(name.into(), id);
        Some(id)
    }

    /// Adds the path with these segments, and sets `marks` on it.
    pub fn add<'a>(&mut self, segments: impl IntoIterator<Item = &'a str>, marks: AccessMarks) {
        let look_up = |parent, name| self.look_up(parent, name, AccessMarks::NONE);
        if let Some(path) = segments.into_iter().try_fold(PathId::ROOT, look_up) {
            self.mark(path, marks);
        }
    }

    /// Sets `marks` on `path`.
    pub fn mark(&mut self, path: PathId, marks: AccessMarks) {
        self.paths[path.0].marks.0 |= marks.0;
    }

    /// Clears `marks` of `path`.
    pub fn unmark(&mut self, path: PathId, marks: AccessMarks) {
        self.paths[path.0].marks.0 &= !marks.0;
    }

    /// Whether paths were left out because of the size limits. Such a set cannot justify reuse.
    pub const fn has_overflowed(&self) -> bool {
        self.has_overflowed
    }

    /// Whether the command could observe a change to the file at `path`.
    pub fn has_looked_at(&self, path: &str) -> bool {
        self.find(path).is_some()
    }

    /// Whether the command could observe that `path` is added or removed.
    pub fn has_seen_name(&self, path: &str) -> bool {
        let parent = self.find(path.rsplit_once('/').map_or("", |(parent, _)| parent));
        self.has_looked_at(path) || parent.is_some_and(|it| self.marks(it).has(AccessMarks::LISTED))
    }

    /// Finds `path`, or the declared output that contains it.
    fn find(&self, path: &str) -> Option<PathId> {
        path.split_terminator('/').try_fold(PathId::ROOT, |at, name| {
            if self.marks(at).has(AccessMarks::OUTPUT) { Some(at) } else { self.child(at, name) }
        })
    }

    /// The prefetch selection for the input root.
    pub fn select_root(&self) -> PrefetchSelection {
        self.selection(PathId::ROOT)
    }

    /// The prefetch selection for the input `name` in a directory with the selection `parent`.
    pub fn select(&self, parent: PrefetchSelection, name: &str) -> PrefetchSelection {
        let PrefetchSelection::Path(parent) = parent else { return parent };
        self.child(parent, name).map_or(PrefetchSelection::Nothing, |path| self.selection(path))
    }

    fn selection(&self, path: PathId) -> PrefetchSelection {
        match self.marks(path) {
            marks if marks.has(AccessMarks::OUTPUT) => PrefetchSelection::Subtree,
            marks if marks.has(AccessMarks::UNREAD) => PrefetchSelection::Nothing,
            _ => PrefetchSelection::Path(path),
        }
    }

    pub(crate) fn marks(&self, path: PathId) -> AccessMarks {
        self.paths[path.0].marks
    }

    pub(crate) fn child(&self, parent: PathId, name: &str) -> Option<PathId> {
        self.paths[parent.0].children.get(name).copied()
    }

    /// The children of `parent`, sorted by name.
    pub(crate) fn children(
        &self,
        parent: PathId,
    ) -> impl DoubleEndedIterator<Item = (&str, PathId)> {
        self.paths[parent.0].children.iter().map(|(name, id)| (&**name, *id))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_set_overflows_at_its_limits_and_still_fits_its_encoding() {
        for (padding, capacity) in [(0, 99_999), (128, 32_768)] {
            let mut set = ReadSet::default();
            for number in 0..capacity + 2 {
                set.add([format!("{number:0padding$}").as_str()], AccessMarks::NONE);
                assert_eq!(set.has_overflowed(), number >= capacity);
            }
            assert!(set.encode().len() as u64 <= MAX_ENCODED_BYTES);
        }
    }

    #[test]
    fn selects_what_was_read_and_all_below_outputs() {
        let mut set = ReadSet::default();
        set.add(["a", "read"], AccessMarks::NONE);
        set.add(["a", "unread"], AccessMarks::UNREAD);
        set.add(["out"], AccessMarks::OUTPUT);
        let select =
            |path: &str| path.split('/').fold(set.select_root(), |at, it| set.select(at, it));
        assert_matches!(select("a/read"), PrefetchSelection::Path(_));
        assert_eq!(
            [select("a/unread"), select("a/new"), select("b/c")],
            [PrefetchSelection::Nothing; 3]
        );
        assert_eq!(select("out/any/thing"), PrefetchSelection::Subtree);
    }

    #[test]
    fn a_listing_shows_names_and_an_output_shows_all_below_it() {
        let mut set = ReadSet::default();
        set.add(["src", "read"], AccessMarks::NONE);
        set.add(["listed"], AccessMarks::LISTED);
        set.add(["out"], AccessMarks::OUTPUT);
        let paths = ["src/read", "out/a/b", "listed/a", "listed/a/b", "src/other"];
        assert_eq!(paths.map(|it| set.has_looked_at(it)), [true, true, false, false, false]);
        assert_eq!(paths.map(|it| set.has_seen_name(it)), [true, true, true, false, false]);
    }

    #[test]
    fn clearing_a_mark_leaves_the_others() {
        let mut set = ReadSet::default();
        set.mark(PathId::ROOT, AccessMarks::UNREAD | AccessMarks::LISTED | AccessMarks::LISTED);
        set.unmark(PathId::ROOT, AccessMarks::UNREAD | AccessMarks::MODES);
        assert_eq!(set.marks(PathId::ROOT), AccessMarks::LISTED);
    }
}
