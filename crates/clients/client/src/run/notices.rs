//! Says which files are sent although git does not track them, and which folders stay here.

use std::{borrow::Borrow, collections::HashSet, fs};

use bbb_action_diff::Printable;

use super::{git::Checkout, listing::Listing};
use crate::warn;

/// In the git folder: the untracked files of the latest call, each followed by a NUL.
const FILE_NAME: &str = "bbb-untracked";

const MAX_NAMED: usize = 20;

/// Names the untracked files that the previous call has not sent.
pub(super) fn name_files(checkout: &Checkout, listing: &Listing) {
    for folder in &listing.withheld {
        warn(&format!("{} is not sent, because it holds the keys of a cluster", Printable(folder)));
    }
    let earlier = fs::read_to_string(checkout.git_folder.join(FILE_NAME)).unwrap_or_default();
    let earlier = HashSet::<_>::from_iter(earlier.split('\0'));
    let untracked = listing.untracked.iter().map(String::as_str);
    let new = Vec::from_iter(untracked.filter(|path| !earlier.contains(path)));
    if !new.is_empty() {
        warn(&format!("sending untracked files: {}", some_of(&new)));
    }
}

/// The first of `paths`, and the number of the others.
pub(super) fn some_of(paths: &[impl Borrow<str>]) -> String {
    let (named, others) = paths.split_at(paths.len().min(MAX_NAMED));
    let mut text = Printable(&named.join(", ")).to_string();
    text.extend((!others.is_empty()).then(|| format!(" and {} more", others.len())));
    text
}

/// Call it once the files are sent. After a failure, the next call names them again.
pub(super) fn remember_files(checkout: &Checkout, listing: &Listing) {
    let _ = fs::write(checkout.git_folder.join(FILE_NAME), listing.untracked.join("\0"));
}
