//! The option `--apply`: asks the worker what differs from the sent files after the command, and
//! makes the same changes here. `changes` does that, and trusts nothing that the worker says.

mod changes;

use std::{collections::HashMap, env, fs, path::PathBuf};

use anyhow::Context as _;
use bbb_action_diff::Printable;
use bbb_digest::{Digest, Function};
use bbb_git::{
    BundlePlace, CHANGED_CONTENT_FOLDER, CHANGES_FILE, CHANGES_REQUEST_FILE, Change,
    ChangedContent, ChangesRequest,
};
use bbb_reapi::proto::reapi;
use bbb_store::bundle::Place;

use self::changes::Applier;
use super::{CHECKOUT, git::Checkout, listing::Listing, notices, scan::ScannedFiles};
use crate::{file_tree::EntryKind, progress::Progress, remote_cas::RemoteCas, warn};

/// Enough for a million changes.
const MAX_LIST_BYTES: u64 = 512 << 20;

/// The checkout as it was sent.
#[derive(Clone, Copy)]
pub(super) struct SentCheckout<'a> {
    pub(super) checkout: &'a Checkout,
    pub(super) listing: &'a Listing,
    pub(super) files: &'a ScannedFiles<'a>,
}

/// The outputs that hold the changes, relative to the command's folder. The list comes first.
pub(super) fn output_paths(checkout: &Checkout) -> [String; 2] {
    let up = "../".repeat(checkout.working_directory().split('/').count());
    [CHANGES_FILE, CHANGED_CONTENT_FOLDER].map(|name| format!("{up}{name}"))
}

impl SentCheckout<'_> {
    /// The file that asks for the changes, with its path in the input root.
    pub(super) fn request(&self) -> anyhow::Result<(String, Vec<u8>)> {
        let mut request = ChangesRequest {
            checkout: CHECKOUT.into(),
            accepts_bundles: true,
            ..ChangesRequest::default()
        };
        let read =
            |path: PathBuf| Some(String::from_utf8_lossy(&fs::read(path).ok()?).into_owned());
        for listed in &self.listing.repositories {
            let repository = listed.submodule.as_ref().unwrap_or(self.checkout);
            let list =
                ["ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory"];
            let ignored = repository.git(&list)?;
            let files = [excludes_file(repository)?, repository.common_folder.join("info/exclude")];
            let excludes = files.map(|path| read(path).unwrap_or_default()).join("\n");
            request.excludes.insert(listed.prefix.clone(), excludes);
            // Tools put a `.gitignore` with `*` into their folders.
            for path in ignored.text()?.split_terminator('\0') {
                let folder = path.strip_suffix(".gitignore").unwrap_or(path);
                let file = repository.root.join(folder).join(".gitignore");
                if (folder.is_empty() || folder.ends_with('/')) && !file.is_symlink() {
                    request
                        .unsent_rules
                        .extend(read(file).map(|rules| ([&listed.prefix, folder].concat(), rules)));
                }
            }
        }
        let is_deleted = |path: &&String| self.files.as_git_entry(path).is_none();
        request.deleted = self.listing.files.iter().filter(is_deleted).cloned().collect();
        Ok((CHANGES_REQUEST_FILE.to_owned(), serde_json::to_vec(&request)?))
    }

    /// Applies the changes in `result`. Returns a line for each one that it could not apply.
    pub(super) async fn apply(
        self,
        cas: &RemoteCas,
        result: &reapi::ActionResult,
    ) -> anyhow::Result<Vec<String>> {
        let [list_path, _] = output_paths(self.checkout);
        let Some(list) = result.output_files.iter().find(|file| file.path == list_path) else {
            return Ok(vec!["nothing was applied: the worker has not returned the changes".into()]);
        };
        let list = bbb_reapi::digest(Function::Sha256, &list.digest.clone().unwrap_or_default())?;
        anyhow::ensure!(list.size_bytes() <= MAX_LIST_BYTES, "their list is too long");
        let (_, json) = cas.read([list]).await?.pop().context("their list is missing")?;
        let mut changes = Vec::new();
        let mut places = HashMap::new();
        for Change { path, content } in serde_json::from_slice::<Vec<Change>>(&json)? {
            let kind = match content {
                None => None,
                Some(ChangedContent::Symlink(target)) => Some(EntryKind::Symlink(target)),
                Some(ChangedContent::File { hash, size_bytes, is_executable, bundle }) => {
                    let digest = Digest::parse(Function::Sha256, &hash, size_bytes.try_into()?)?;
                    if let Some(BundlePlace { hash, size_bytes, offset }) = bundle {
                        let bundle =
                            Digest::parse(Function::Sha256, &hash, size_bytes.try_into()?)?;
                        places.insert(digest, Place { bundle, offset });
                    }
                    Some(EntryKind::File { digest, is_executable })
                }
            };
            changes.push((path, kind));
        }
        let mut applier = Applier::new(self);
        cas.download_bundled(&applier.stage(&changes)?, &places, &Progress::new("Fetching"))
            .await?;
        let written = applier.write_all(changes)?;
        if !written.applied.is_empty() {
            warn(&format!("applied the changes of {}", notices::some_of(&written.applied)));
        }
        let line = |(path, why): &(String, String)| {
            format!("{} was not applied, because {why}", Printable(path))
        };
        Ok(written.refused.iter().map(line).collect())
    }
}

/// The value of `core.excludesFile`, or its default.
fn excludes_file(repository: &Checkout) -> anyhow::Result<PathBuf> {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let default = || {
        let in_home = || Some(variable("HOME")?.join(".config"));
        variable("XDG_CONFIG_HOME").or_else(in_home).unwrap_or_default().join("git/ignore")
    };
    let set = repository.git(&["config", "--path", "core.excludesFile"])?.text();
    Ok(set.map_or_else(|_| default(), |path| repository.root.join(path.trim_end_matches('\n'))))
}
