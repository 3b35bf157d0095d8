//! Lists the files that git tracks or does not ignore, in the checkout and its submodules. The
//! folder of `init` is left out, because it holds the keys of a cluster.

use std::collections::BTreeSet;

use anyhow::Context as _;
use bbb_git::{Flags, ObjectId, mode};

use super::git::Checkout;
use crate::CLUSTER_FOLDER;

/// Bazel needs these names for its symlinks. `--output` can make folders of them.
const BAZEL_LINKS: [&str; 3] = ["bazel-bin", "bazel-out", "bazel-testlogs"];

/// A folder with all files of one of these groups is one of `init`.
const CLUSTER_MARKS: [&[&str]; 3] =
    [&["this-machine.env"], &["other-machines.env"], &["admin.env", "cluster.env"]];

/// The files of such a folder that hold a secret. Git may ignore those above and list these.
const CLUSTER_SECRETS: [&str; 11] = [
    "admin.env",
    "cluster.env",
    "this-machine.env",
    "other-machines.env",
    "bazelrc",
    "ca.key",
    "server.key",
    "haproxy.pem",
    "metrics.token",
    "secret_key_file",
    "registry_config",
];

/// Paths are relative to the checkout. Some of the files may be deleted.
#[derive(Default)]
pub(super) struct Listing {
    pub(super) files: Vec<String>,
    /// Those of `files` that git does not track.
    pub(super) untracked: Vec<String>,
    pub(super) submodules: Vec<String>,
    /// See [`cluster_folders`].
    pub(super) withheld: BTreeSet<String>,
    /// The checkout itself, and then each submodule that is checked out.
    pub(super) repositories: Vec<ListedRepository>,
}

pub(super) struct ListedRepository {
    /// Its path with a slash at the end; empty for the checkout itself.
    pub(super) prefix: String,
    /// `None` for the checkout itself.
    pub(super) submodule: Option<Checkout>,
    /// The output of `git ls-files -z -v --stage`.
    pub(super) index: String,
    /// Relative to this repository.
    pub(super) untracked: Vec<String>,
}

/// An entry of git's index.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Tracked<'a> {
    pub(super) path: &'a str,
    pub(super) mode: u32,
    pub(super) object: ObjectId,
    pub(super) flags: Flags,
}

impl Listing {
    /// As in git, another repository inside is left out.
    pub(super) fn of(checkout: &Checkout) -> anyhow::Result<Self> {
        let mut listing = Self::default();
        let mut pending = vec![(String::new(), None)];
        while let Some((prefix, submodule)) = pending.pop() {
            let repository = submodule.as_ref().unwrap_or(checkout);
            let index = repository.git(&["ls-files", "-z", "-v", "--stage"])?;
            let others = repository.git(&["ls-files", "-z", "--others", "--exclude-standard"])?;
            let index = text_of(&prefix, index.output()?)?;
            let untracked = untracked_files(&text_of(&prefix, others.output()?)?);
            let known_submodules = listing.submodules.len();
            listing.add(ListedRepository { prefix, submodule, index, untracked })?;
            // A submodule with a conflict is listed several times.
            for path in BTreeSet::from_iter(&listing.submodules[known_submodules..]) {
                let folder = checkout.root.join(path);
                if !folder.is_symlink() && folder.join(".git").exists() {
                    pending.push((format!("{path}/"), Some(Checkout::of_submodule(&folder)?)));
                }
            }
        }
        let exists = |path: &str| checkout.root.join(path).symlink_metadata().is_ok();
        listing.withheld = cluster_folders(listing.files.iter().map(String::as_str), exists);
        listing.files.retain(|path| !is_below(&listing.withheld, path));
        listing.untracked.retain(|path| !is_below(&listing.withheld, path));
        Ok(listing)
    }

    fn add(&mut self, repository: ListedRepository) -> anyhow::Result<()> {
        let joined = |path: &str| [&repository.prefix, path].concat();
        for entry in repository.tracked() {
            let entry = entry?;
            let is_submodule = entry.mode == mode::SUBMODULE;
            let list = if is_submodule { &mut self.submodules } else { &mut self.files };
            list.push(joined(entry.path));
        }
        self.files.extend(repository.untracked.iter().map(|path| joined(path)));
        self.untracked.extend(repository.untracked.iter().map(|path| joined(path)));
        self.repositories.push(repository);
        Ok(())
    }
}

impl ListedRepository {
    pub(super) fn tracked(&self) -> impl Iterator<Item = anyhow::Result<Tracked<'_>>> {
        let parse = |record| Tracked::parse(record).context("git lists a file in an unknown form");
        self.index.split_terminator('\0').map(parse)
    }
}

impl<'a> Tracked<'a> {
    /// Reads a record of the form `TAG MODE HASH STAGE\tPATH`.
    fn parse(record: &'a str) -> Option<Self> {
        let (fields, path) = record.split_once('\t')?;
        let (tag, rest) = fields.split_once(' ')?;
        let (mode, rest) = rest.split_once(' ')?;
        let (object, stage) = rest.rsplit_once(' ')?;
        let flags = Flags {
            stage: stage.parse().ok()?,
            assumes_unchanged: tag.starts_with(char::is_lowercase),
            skips_worktree: tag.eq_ignore_ascii_case("S"),
            intends_to_add: false,
        };
        Some(Self {
            path,
            mode: u32::from_str_radix(mode, 8).ok()?,
            object: object.parse().ok()?,
            flags,
        })
    }
}

/// The folders of `init` in which some of `paths` are, each with a slash at its end. If that is
/// the top of the checkout, its secret files stand for it.
pub(super) fn cluster_folders<'a>(
    paths: impl Iterator<Item = &'a str>,
    exists: impl Fn(&str) -> bool,
) -> BTreeSet<String> {
    let mut folders = BTreeSet::new();
    for path in paths {
        let (folder, name) = path.split_at(path.rfind('/').map_or(0, |slash| slash + 1));
        let has_all = |names: &&[&str]| names.iter().all(|name| exists(&[folder, name].concat()));
        let is_secret = CLUSTER_SECRETS.contains(&name) && CLUSTER_MARKS.iter().any(has_all);
        if is_secret || folder.rsplit('/').nth(1) == Some(CLUSTER_FOLDER) {
            folders.insert(if folder.is_empty() { name } else { folder }.to_owned());
        }
    }
    folders
}

pub(super) fn is_below(folders: &BTreeSet<String>, path: &str) -> bool {
    folders.iter().any(|folder| folder == path || folder.ends_with('/') && path.starts_with(folder))
}

/// Git lists another repository with a slash at its end.
fn untracked_files(paths: &str) -> Vec<String> {
    let is_fetched = |path: &str| path.rsplit('/').skip(1).any(|name| BAZEL_LINKS.contains(&name));
    let paths = paths.split_terminator('\0');
    paths.filter(|path| !path.ends_with('/') && !is_fetched(path)).map(str::to_owned).collect()
}

fn text_of(prefix: &str, records: Vec<u8>) -> anyhow::Result<String> {
    String::from_utf8(records).map_err(|error| {
        let mut records = error.as_bytes().split(|byte| *byte == 0);
        let record = records.find(|record| str::from_utf8(record).is_err()).unwrap_or_default();
        let name = record.rsplit(|byte| *byte == b'\t').next().unwrap_or_default();
        anyhow::anyhow!(
            "the name {prefix}{} is not UTF-8; rename or ignore it",
            name.escape_ascii()
        )
    })
}

/// Reads any bytes as git's lists of files, for the fuzz target `settings`.
pub fn any_git_listing(bytes: &[u8]) {
    let Ok(index) = text_of("", bytes.to_vec()) else { return };
    let untracked = untracked_files(&index);
    let mut listing = Listing::default();
    let _ =
        listing.add(ListedRepository { prefix: String::new(), submodule: None, index, untracked });
    cluster_folders(listing.files.iter().map(String::as_str), |_| true);
    assert!(listing.files.iter().chain(&listing.submodules).all(|path| !path.contains('\0')));
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_listed_name_comes_back_and_no_bytes_panic(name in "[^\\x00/]{1,20}", bytes: Vec<u8>) {
            let id = "ab".repeat(20);
            let mut listing = Listing::default();
            listing.add(ListedRepository {
                prefix: "sub/".into(),
                submodule: None,
                index: format!("H 100644 {id} 0\t{name}\0s 160000 {id} 0\tin/{name}\0"),
                untracked: untracked_files(&format!("new/{name}\0repository/\0bazel-bin/app\0")),
            }).unwrap();
            prop_assert_eq!(&listing.files, &[format!("sub/{name}"), format!("sub/new/{name}")]);
            prop_assert_eq!(&listing.submodules, &[format!("sub/in/{name}")]);
            any_git_listing(&bytes);
        }
    }

    #[test]
    fn a_folder_of_init_is_known_by_its_name_or_by_files_that_git_may_ignore() {
        let listed = [
            "a/buildbuildbuild-cluster/x",
            "b/ca.key",
            "c/ca.key",
            "d/cluster.env",
            "admin.env",
            "cluster.env",
            "BUILD",
        ];
        let exists = |path: &str| listed.contains(&path) || path == "b/this-machine.env";
        let found = cluster_folders(listed.into_iter(), exists);
        assert_eq!(
            Vec::from_iter(found),
            ["a/buildbuildbuild-cluster/", "admin.env", "b/", "cluster.env"]
        );
    }
}
