//! Validates the paths of `cache save` and `cache restore`, and resolves where a restore writes
//! them. A cache entry is untrusted, so neither `..` nor a symlink may lead it out of `--directory`
//! without the user's consent.

use std::{
    collections::{BTreeSet, HashMap},
    fs,
    path::{Component, Path, PathBuf},
};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use super::RestoreConflict;
use crate::destination::cannot_write;

/// Paths in UTF-8 that are relative to `--directory`, without `.` and `..`. The empty path is that
/// folder.
#[derive(Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(try_from = "Vec<PathBuf>")]
pub(super) struct SavedPaths(BTreeSet<PathBuf>);

/// The absolute path of each outermost path. No folder above one is a symbolic link, but some may
/// not exist yet.
pub(super) struct RestoreLocations(HashMap<PathBuf, PathBuf>);

impl SavedPaths {
    pub(super) fn iter(&self) -> impl Iterator<Item = &Path> {
        self.0.iter().map(PathBuf::as_path)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&Path) -> bool) {
        self.0.retain(|path| keep(path));
    }

    /// Whether `path` is one of the paths, or below one.
    pub(super) fn cover(&self, path: &Path) -> bool {
        path.ancestors().any(|it| self.0.contains(it))
    }

    /// The paths that are not below another one.
    pub(super) fn outermost(&self) -> impl Iterator<Item = &Path> {
        self.iter().filter(|path| !path.parent().is_some_and(|parent| self.cover(parent)))
    }

    /// Follows the symbolic links above the paths. Only a path that the user has `named` may then
    /// lie outside `base`, because one entry could otherwise make the link through which the next
    /// one writes.
    ///
    /// # Errors
    /// A [`RestoreConflict`] if a path lies outside, or below something that is no folder.
    pub(super) fn locate(&self, base: &Path, named: &Self) -> anyhow::Result<RestoreLocations> {
        fs::create_dir_all(base).with_context(|| cannot_write(base))?;
        let base = base.canonicalize()?;
        let locate = |path: &Path| {
            let mut location = base.clone();
            for name in path {
                if location.symlink_metadata().is_ok() {
                    let folder = location.canonicalize().ok().filter(|it| it.is_dir());
                    location = folder.ok_or_else(|| {
                        RestoreConflict(format!(
                            "{location:?} is no folder, but the entry has {path:?}"
                        ))
                    })?;
                }
                location.push(name);
            }
            if !location.starts_with(&base) && !named.cover(path) {
                return Err(RestoreConflict(format!(
                    "a symbolic link leads {path:?} out of --directory; to allow that, name the saved paths after the key"
                )));
            }
            Ok((path.to_owned(), location))
        };
        Ok(RestoreLocations(self.outermost().map(locate).collect::<Result<_, _>>()?))
    }
}

impl RestoreLocations {
    /// The absolute path to which `path` is restored. `None` if it is not at or below a saved path.
    pub(super) fn of(&self, path: &Path) -> Option<PathBuf> {
        let (outermost, location) = path.ancestors().find_map(|it| self.0.get_key_value(it))?;
        Some(location.iter().chain(path.strip_prefix(outermost).ok()?).collect())
    }

    pub(super) fn roots(&self) -> impl Iterator<Item = PathBuf> {
        self.0.values().cloned()
    }
}

impl TryFrom<Vec<PathBuf>> for SavedPaths {
    type Error = anyhow::Error;

    fn try_from(paths: Vec<PathBuf>) -> anyhow::Result<Self> {
        paths.iter().map(|path| normal_form(path)).collect::<Result<_, _>>().map(Self)
    }
}

/// The union.
impl<'a> FromIterator<&'a Self> for SavedPaths {
    fn from_iter<I: IntoIterator<Item = &'a Self>>(sets: I) -> Self {
        Self(sets.into_iter().flat_map(|paths| paths.0.iter().cloned()).collect())
    }
}

fn normal_form(path: &Path) -> anyhow::Result<PathBuf> {
    let names = path.components().filter(|it| *it != Component::CurDir).map(|it| match it {
        Component::Normal(name) => name.to_str().with_context(|| format!("{path:?} is not UTF-8")),
        _ => anyhow::bail!("{path:?} is not below --directory: give a relative path without `..`"),
    });
    names.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(texts: &[&str]) -> anyhow::Result<SavedPaths> {
        texts.iter().map(PathBuf::from).collect::<Vec<_>>().try_into()
    }

    #[test]
    fn a_path_has_one_form_and_stays_below_the_folder_also_in_an_entry() {
        assert_eq!(paths(&["./a//b/", "a/./b"]).unwrap(), paths(&["a/b"]).unwrap());
        for outside in ["/a", "../a", "a/../b"] {
            assert!(paths(&[outside]).is_err(), "{outside}");
            assert!(serde_json::from_value::<SavedPaths>(serde_json::json!([outside])).is_err());
        }
    }

    #[test]
    fn only_a_named_path_may_follow_a_link_out_of_the_folder() {
        let [base, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        std::os::unix::fs::symlink(&outside, base.path().join("link")).unwrap();
        let saved = paths(&["link/a"]).unwrap();
        assert!(
            saved
                .locate(base.path(), &paths(&[]).unwrap())
                .is_err_and(|it| it.is::<RestoreConflict>())
        );
        let location = saved.locate(base.path(), &saved).unwrap().of(Path::new("link/a/b"));
        assert_eq!(location, Some(outside.path().canonicalize().unwrap().join("a/b")));
    }
}
