//! Lists the outputs of an `ActionResult`, and diffs the outputs of two executions of a
//! nondeterministic action (a [`ConflictRow`]) for the web UI.

use std::sync::Arc;

use bbb_build_events::Redaction;
use bbb_digest::Function;
use bbb_reapi::proto::reapi;
use bbb_rows::ConflictRow;
use bbb_store::{ActionResult, Cas};

use crate::load::{Error, parse_digest};
use crate::tree::{TreeEntry, TreeNode};
use crate::tree_diff::{TreeDiff, diff_entries};

/// The outputs of a result, sorted by path. Leaves out those with an invalid digest.
#[allow(deprecated, reason = "Bazel up to 6 sends the deprecated fields")]
pub fn outputs(function: Function, result: &ActionResult) -> Vec<TreeEntry> {
    let parse = |digest: &Option<reapi::Digest>| bbb_reapi::digest(function, digest.as_ref()?).ok();
    let files = result.output_files.iter().filter_map(|file| {
        Some((
            &file.path,
            TreeNode::File { digest: parse(&file.digest)?, executable: file.is_executable },
        ))
    });
    let directories = result.output_directories.iter().filter_map(|directory| {
        let node = match parse(&directory.tree_digest) {
            Some(digest) => TreeNode::Tree { digest },
            None => TreeNode::Directory { digest: parse(&directory.root_directory_digest)? },
        };
        Some((&directory.path, node))
    });
    let links = (result.output_symlinks.iter())
        .chain(&result.output_file_symlinks)
        .chain(&result.output_directory_symlinks)
        .map(|link| (&link.path, TreeNode::Symlink { target: link.target.clone() }));
    let all = files.chain(directories).chain(links);
    let mut all: Vec<_> = all.map(|(path, node)| TreeEntry { name: path.clone(), node }).collect();
    all.sort_unstable_by(|one, other| one.name.cmp(&other.name));
    all.dedup();
    all
}

/// Compares the outputs that a conflict names. There, a path that ends in `/` has the digest of a
/// `Tree`.
///
/// # Errors
/// [`Error::Unavailable`] if the store fails.
pub async fn conflict_files(
    cas: &dyn Cas,
    rules: &Arc<Redaction>,
    conflict: &ConflictRow,
) -> Result<TreeDiff, Error> {
    let side = |digests: &str| -> Vec<TreeEntry> {
        let entry = |(path, digest): (&str, &str)| {
            let digest = parse_digest(&conflict.digest_function, digest)?;
            let node = if path.ends_with('/') {
                TreeNode::Tree { digest }
            } else {
                TreeNode::File { digest, executable: false }
            };
            Some(TreeEntry { name: path.trim_end_matches('/').to_owned(), node })
        };
        conflict.paths.lines().zip(digests.lines()).filter_map(entry).collect()
    };
    let mut diff =
        diff_entries(cas, rules, side(&conflict.first_digests), side(&conflict.second_digests))
            .await?;
    diff.truncated |= conflict.differing > conflict.paths.lines().count() as u64;
    Ok(diff)
}
