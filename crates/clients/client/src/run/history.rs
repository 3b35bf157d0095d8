//! Chooses the references and objects of a runner's repository, and has git pack them.
//!
//! The runner gets the current branch, the default branch and the base of a pull request, with all
//! their commits and the tags on these. Trees and blobs go only for a few *snapshots*: the tips of
//! those branches, the parents of `HEAD`, and its merge bases with the tips.

use std::{
    collections::{BTreeSet, HashSet},
    env, fs,
};

use anyhow::Context as _;
use bbb_git::{IndexTrees, ObjectId, mode};
use serde::{Deserialize, Serialize};

use super::{
    git::Checkout,
    listing::{ListedRepository, cluster_folders, is_below},
    memo::Memo,
};
use crate::warn;

/// The most blobs in one pack, by their size in the caller's repository. The smallest go first.
const MAX_BLOB_BYTES: u64 = 64 << 20;

/// Where CI systems name the default branch, or the base of a pull request.
const CI_BASE_VARIABLES: [&str; 5] = [
    "GITHUB_BASE_REF",
    "CI_DEFAULT_BRANCH",
    "CI_MERGE_REQUEST_TARGET_BRANCH_NAME",
    "BUILDKITE_PIPELINE_DEFAULT_BRANCH",
    "BUILDKITE_PULL_REQUEST_BASE_BRANCH",
];

/// The default branch, if no remote names one.
const USUAL_DEFAULTS: [&str; 2] = ["main", "master"];

/// Each takes a file in the runner.
const MAX_OTHER_BRANCHES: usize = 10_000;

const REF_FORMAT: &str = "--format=%(objectname) %(refname) %(symref) %(upstream)";

/// One commit in 256 begins with this. The history before the latest such ancestor has a pack of
/// its own, so most new commits neither pack nor send it again.
const ANCHOR_PREFIX: &str = "00";
const ANCHOR_SEARCH: &str = "--max-count=4096";

/// Files by their paths in the git folder.
pub(super) type GitFiles = Vec<(String, Vec<u8>)>;

/// The history of one repository.
pub(super) struct History<'a> {
    checkout: &'a Checkout,
    memo: Memo,
    /// The commits at which a shallow clone ends.
    shallow: String,
    branches: Vec<Reference>,
    /// Those of `origin` that are not sent.
    other_branches: Vec<Reference>,
    plan: Plan,
}

/// A line of `git for-each-ref`.
struct Reference {
    object: String,
    name: String,
    /// Empty unless it is a symbolic reference.
    target: String,
    upstream: String,
}

/// What depends only on the references.
#[derive(Default, Serialize, Deserialize)]
struct Plan {
    tips: BTreeSet<String>,
    /// As the lines of `packed-refs`.
    tags: String,
    snapshots: BTreeSet<String>,
    anchor: Option<String>,
    /// The digits of an abbreviated hash, which git derives from its number of objects.
    abbreviation: Option<usize>,
}

impl<'a> History<'a> {
    pub(super) fn of(checkout: &'a Checkout) -> anyhow::Result<Self> {
        let kinds = ["refs/heads", "refs/remotes", "refs/tags"];
        let all = checkout.git(&[&["for-each-ref", REF_FORMAT], &kinds[..]].concat())?.text()?;
        let ci_bases = CI_BASE_VARIABLES.iter().filter_map(|name| env::var(name).ok()).collect();
        let (branches, mut other_branches) =
            related_branches(&all, checkout.head.as_deref(), ci_bases);
        let shallow =
            fs::read_to_string(checkout.common_folder.join("shallow")).unwrap_or_default();
        other_branches.retain(|branch| {
            branch.target.is_empty() && branch.name.starts_with("refs/remotes/origin/")
        });
        other_branches.truncate(MAX_OTHER_BRANCHES);
        let memo = Memo::of(&checkout.git_folder);
        let mut plan = Plan::default();
        if let Some(head) = &checkout.commit {
            let tips = BTreeSet::from_iter(branches.iter().map(|branch| branch.object.clone()));
            let key = ["plan", head, &all, &shallow, &String::from_iter(tips.iter().cloned())];
            let make = || Ok(serde_json::to_vec(&Plan::make(checkout, head, tips)?)?);
            plan = serde_json::from_slice(&memo.get(&key, make)?)?;
        }
        Ok(Self { checkout, memo, shallow, branches, other_branches, plan })
    }

    pub(super) const fn abbreviation(&self) -> Option<usize> {
        self.plan.abbreviation
    }

    /// Has a partial clone fetch what git needs to compare `HEAD` with each snapshot: the trees
    /// and the blobs that differ. A sparse checkout fetches only the blobs in its folders. Returns
    /// whether that has worked.
    pub(super) fn fetch_changes(&self) -> bool {
        let Some(head) = &self.checkout.commit else { return false };
        let fetch = || {
            // It fails unless the checkout is sparse.
            let list = ["-c", "core.quotePath=false", "sparse-checkout", "list"];
            let folders = self.checkout.git(&list)?.text().map(|folders| folders + ":(glob)*");
            let folders = folders.unwrap_or_default();
            for snapshot in self.plan.snapshots.iter().filter(|snapshot| *snapshot != head) {
                let mut diff = vec!["diff-tree", "-r", "--shortstat", snapshot, head, "--"];
                diff.extend(folders.lines().map(|folder| folder.trim_start_matches('/')));
                self.checkout.git(&diff)?.output()?;
            }
            Ok(Vec::new())
        };
        let key = ["fetched", head, &String::from_iter(self.plan.snapshots.iter().cloned())];
        let has_fetched = self.memo.get(&key, fetch).is_ok();
        if !has_fetched {
            warn(
                "git cannot fetch into this partial clone, so the runner may lack the files of the \
                 base branch and of the parents of HEAD",
            );
        }
        has_fetched
    }

    /// The references and the packs. `changed` are the blobs of the index that no sent file has,
    /// and no blob below the `withheld` folders is sent. `has_fetched` is the result of
    /// [`Self::fetch_changes`].
    pub(super) fn files(
        &self,
        listed: &ListedRepository,
        changed: &[String],
        withheld: &BTreeSet<String>,
        has_fetched: bool,
    ) -> anyhow::Result<GitFiles> {
        let Plan { tips, tags, snapshots, anchor, .. } = &self.plan;
        let mut files = self.references()?;
        let tag_objects = tags.lines().map(first_word).map(str::to_owned);
        let mut recent = Vec::from_iter(tips.iter().cloned().chain(tag_objects));
        recent.extend(anchor.iter().map(|anchor| format!("^{anchor}")));
        for revisions in [Vec::from_iter(anchor.clone()), recent] {
            let key = ["commits", &revisions.concat(), &self.shallow];
            files.extend(self.pack(&key, || self.commits(&revisions))?);
        }
        let key = [
            if has_fetched { "fetched snapshots" } else { "snapshots" },
            &String::from_iter(snapshots.iter().cloned()),
            &listed.index,
            &format!("{}\0{}", listed.prefix, Vec::from_iter(withheld.clone()).join("\0")),
        ];
        files.extend(self.pack(&key, || self.snapshot_objects(listed, withheld))?);
        files.extend(self.pack(&["changed", &changed.concat()], || self.within_limit(changed))?);
        self.memo.prune();
        Ok(files)
    }

    fn references(&self) -> anyhow::Result<GitFiles> {
        let Checkout { head, commit, .. } = self.checkout;
        let head = head.as_ref().map(|head| format!("ref: {head}")).or(commit.clone());
        let mut texts = vec![
            ("HEAD".to_owned(), head.context("git has no HEAD here")? + "\n"),
            ("packed-refs".to_owned(), self.plan.tags.clone()),
            // Git needs the first two folders, and scripts write into the others.
            ("objects/pack/.keep".to_owned(), String::new()),
            ("refs/.keep".to_owned(), String::new()),
            ("hooks/.keep".to_owned(), String::new()),
            ("info/exclude".to_owned(), String::new()),
        ];
        texts.extend(
            Some(("shallow".into(), self.shallow.clone())).filter(|file| !file.1.is_empty()),
        );
        // Unlike a packed one, such a file replaces what an earlier command has committed.
        for Reference { object, name, target, .. } in &self.branches {
            let text = if target.is_empty() { object.clone() } else { format!("ref: {target}") };
            texts.push((name.clone(), text + "\n"));
        }
        // Git finds `origin/NAME` in such a file but does not list it. So a use of that branch asks
        // for its commit and fails the call, where an unknown name could pass in a pipeline.
        for Reference { object, name, .. } in &self.other_branches {
            texts
                .push((name.trim_start_matches("refs/remotes/").to_owned(), format!("{object}\n")));
        }
        Ok(texts.into_iter().map(|(path, text)| (path, text.into())).collect())
    }

    /// The commits and tags that `revisions` lead to.
    fn commits(&self, revisions: &[String]) -> anyhow::Result<Vec<String>> {
        let listed = self.list_objects("--filter=tree:0", revisions)?;
        Ok(listed.lines().map(first_word).map(str::to_owned).collect())
    }

    /// Those trees and blobs of the snapshots that the index does not bring.
    fn snapshot_objects(
        &self,
        listed: &ListedRepository,
        withheld: &BTreeSet<String>,
    ) -> anyhow::Result<Vec<String>> {
        let mut in_index = HashSet::new();
        let mut trees = IndexTrees::new(self.checkout.format);
        for entry in listed.tracked() {
            let entry = entry?;
            if !entry.flags.skips_worktree && entry.mode != mode::SUBMODULE {
                in_index.insert(entry.object);
            }
            if entry.flags.stage == 0 {
                trees.add(entry.path, entry.mode, entry.object);
            }
        }
        in_index.extend(trees.finish().into_iter().map(|(id, _)| id));
        let all = self.list_objects("--no-walk", &Vec::from_iter(self.plan.snapshots.clone()))?;
        let named = Vec::from_iter(all.lines().filter_map(|line| line.split_once(' ')));
        // An earlier commit may have had a folder of `init`.
        let paths = HashSet::<_>::from_iter(named.iter().map(|(_, path)| *path));
        let earlier = cluster_folders(paths.iter().copied(), |path| paths.contains(path));
        let is_sent = |(object, path): &&(&str, &str)| {
            !object.parse().is_ok_and(|object: ObjectId| in_index.contains(&object))
                && !is_below(&earlier, path)
                && !is_below(withheld, &[&listed.prefix, *path].concat())
        };
        let sent = named.iter().filter(is_sent).map(|(object, _)| (*object).to_owned());
        self.within_limit(&Vec::from_iter(sent))
    }

    /// The caller may have a partial clone, into which this fetches nothing.
    fn list_objects(&self, option: &str, revisions: &[String]) -> anyhow::Result<String> {
        if revisions.is_empty() {
            return Ok(String::new());
        }
        let arguments = ["rev-list", "--objects", "--missing=allow-any", option, "--stdin"];
        let listed = self.checkout.git(&arguments)?.output_for(revisions)?;
        Ok(String::from_utf8_lossy(&listed).into_owned())
    }

    /// Leaves out the largest blobs beyond [`MAX_BLOB_BYTES`].
    fn within_limit(&self, objects: &[String]) -> anyhow::Result<Vec<String>> {
        let format = "--batch-check=%(objectname) %(objecttype) %(objectsize:disk)";
        let facts = self.checkout.git(&["cat-file", format])?.output_for(objects)?;
        let sized = |line: &str| match Vec::from_iter(line.split(' '))[..] {
            [object, "blob", bytes] => Some((bytes.parse::<u64>().ok()?, object.to_owned())),
            [object, _, _] => Some((0, object.to_owned())),
            _ => None,
        };
        let smallest_first = BTreeSet::from_iter(str::from_utf8(&facts)?.lines().filter_map(sized));
        let mut sum_bytes = 0;
        let fits = |(bytes, object)| {
            sum_bytes += bytes;
            (sum_bytes <= MAX_BLOB_BYTES).then_some(object)
        };
        Ok(smallest_first.into_iter().map_while(fits).collect())
    }

    /// The files of a pack with `objects`, which depend only on `key`.
    fn pack(
        &self,
        key: &[&str],
        objects: impl FnOnce() -> anyhow::Result<Vec<String>>,
    ) -> anyhow::Result<GitFiles> {
        // The value is the length of the pack, the pack, and its index.
        let both = self.memo.get(&[&["indexed pack"], key].concat(), || {
            let objects = objects()?;
            if objects.is_empty() {
                return Ok(Vec::new());
            }
            let [pack, index] = self.checkout.pack(&objects)?;
            Ok([&(pack.len() as u64).to_le_bytes()[..], &pack, &index].concat())
        })?;
        let Some((length, both)) = both.split_first_chunk() else { return Ok(Vec::new()) };
        let parts = both.split_at_checked(u64::from_le_bytes(*length) as usize);
        let (pack, index) = parts.context("a remembered pack is damaged")?;
        let checksum = &pack[pack.len().saturating_sub(self.checkout.format.hash_bytes())..];
        let name = format!("objects/pack/pack-{}", const_hex::encode(checksum));
        // The last file tells git that the pack's objects may refer to absent ones.
        let files = [("pack", pack.to_vec()), ("idx", index.to_vec()), ("promisor", Vec::new())];
        Ok(files.map(|(extension, bytes)| (format!("{name}.{extension}"), bytes)).into())
    }
}

impl Plan {
    fn make(checkout: &Checkout, head: &str, mut tips: BTreeSet<String>) -> anyhow::Result<Self> {
        let text = |arguments: &[&str]| checkout.git(arguments)?.text();
        let mut snapshots = tips.clone();
        for tip in tips.iter().filter(|tip| *tip != head) {
            // There is none in a shallow clone that ends before it.
            snapshots.extend(text(&["merge-base", head, tip]).map(|base| base.trim().to_owned()));
        }
        let with_parents = text(&["rev-parse", head, &format!("{head}^@")])?;
        snapshots.extend(with_parents.lines().map(str::to_owned));
        tips.insert(head.to_owned());
        let merged = Vec::from_iter(tips.iter().map(|tip| format!("--merged={tip}")));
        let mut list_tags = vec!["for-each-ref", "--format=%(objectname) %(refname)"];
        list_tags.extend(merged.iter().map(String::as_str).chain(["refs/tags"]));
        let ancestors = text(&["rev-list", "--first-parent", ANCHOR_SEARCH, head])?;
        Ok(Self {
            tags: text(&list_tags)?,
            tips,
            snapshots,
            anchor: ancestors
                .lines()
                .find(|line| line.starts_with(ANCHOR_PREFIX))
                .map(str::to_owned),
            abbreviation: Some(text(&["rev-parse", "--short", head])?.trim().len()),
        })
    }
}

/// The branches among the lines of `all` that the runner gets, here and on each remote: `head`, its
/// upstream, the default branch and those that `bases` names. The other references come second.
fn related_branches(
    all: &str,
    head: Option<&str>,
    bases: Vec<String>,
) -> (Vec<Reference>, Vec<Reference>) {
    let parse = |line: &str| {
        let mut fields = line.split(' ').map(str::to_owned);
        let object = fields.next()?;
        let name = fields.next()?;
        Some(Reference { object, name, target: fields.next()?, upstream: fields.next()? })
    };
    let references = Vec::from_iter(all.lines().filter_map(parse));
    let is_default = |reference: &Reference| branch_name(&reference.name) == Some("HEAD");
    let defaults = references.iter().filter(|reference| is_default(reference));
    let mut names = Vec::from_iter(defaults.filter_map(|default| branch_name(&default.target)));
    if names.is_empty() {
        names.extend(USUAL_DEFAULTS);
    }
    let current = references.iter().find(|reference| Some(&*reference.name) == head);
    names.extend(head.and_then(branch_name));
    names.extend(current.and_then(|current| branch_name(&current.upstream)));
    let names = BTreeSet::from_iter(names.into_iter().map(str::to_owned).chain(bases));
    let is_named = |name: &str| branch_name(name).is_some_and(|name| names.contains(name));
    references.into_iter().partition(|reference| {
        is_named(if reference.target.is_empty() { &reference.name } else { &reference.target })
    })
}

/// `main` for `refs/heads/main` and for `refs/remotes/origin/main`.
fn branch_name(reference: &str) -> Option<&str> {
    let of_remote = || Some(reference.strip_prefix("refs/remotes/")?.split_once('/')?.1);
    reference.strip_prefix("refs/heads/").or_else(of_remote)
}

fn first_word(line: &str) -> &str {
    line.split(' ').next().unwrap_or(line)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_related_branches_are_sent(other in "x[a-z/]{0,9}", junk: String) {
            let all = format!(
                "1 refs/heads/topic  refs/remotes/fork/pushed\n1 refs/remotes/fork/pushed  \n\
                 2 refs/remotes/origin/HEAD refs/remotes/origin/trunk \n2 refs/remotes/origin/trunk  \n\
                 3 refs/heads/main  \n4 refs/remotes/origin/release  \n5 refs/heads/{other}  \n6 refs/tags/trunk  \n"
            );
            let (sent, _) = related_branches(&all, Some("refs/heads/topic"), vec!["release".into()]);
            prop_assert_eq!(String::from_iter(sent.into_iter().map(|it| it.object)), "11224");
            related_branches(&junk, Some(&junk), Vec::new());
        }
    }
}
