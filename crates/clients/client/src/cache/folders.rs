//! Saves and restores a whole folder as an entry of `cache save`. Workers use this for the saves of
//! `run`, on folders that nothing else changes meanwhile.
//!
//! The functions block on files, so they need a thread of their own.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use bbb_digest::{Digest, InstanceName};
use bbb_tool_wire::{
    WireDigest,
    files::{RestoreRequest, TOOL},
};
use http::HeaderMap;
use tonic::transport::Channel;

use super::{
    INVALID_ENTRY, Saved, attributes::PERMISSIONS, contents, find_saves, paths::SavedPaths,
    record_of, restore, scan::TreeScan,
};
use crate::{
    connection::Connection,
    file_tree::{EntryKind, Tree, make_writable},
    progress::Progress,
    remote_cas::RemoteCas,
    retry::is_denied,
};

/// The entries of `cache save` that one credential reaches.
#[derive(Clone, Debug)]
pub struct FolderCache(RemoteCas);

/// The entry of a folder.
#[derive(Clone, Debug)]
pub struct SavedFolder {
    /// The digests of its tree and of its attributes.
    pub digests: [Digest; 2],
    /// The size of all files.
    pub content_bytes: u64,
    /// The text that its writer has stored with it.
    pub description: String,
}

impl FolderCache {
    /// Makes its requests on `channel`, with `headers`.
    pub fn new(channel: Channel, headers: HeaderMap, instance: InstanceName) -> Self {
        Self(RemoteCas { connection: Connection::over(channel, headers), instance })
    }

    /// The cluster's reason, if it says that the credential may not save.
    pub async fn refusal(&self) -> Option<String> {
        let error = self.0.post(TOOL, "may-save", &()).await.err().filter(is_denied)?;
        Some(format!("{error:#}"))
    }

    /// Stores `folder` under `key`. Also returns how many bytes the cluster lacked.
    ///
    /// # Errors
    /// If the node or a file cannot be used.
    pub async fn save(
        &self,
        key: String,
        folder: &Path,
        description: String,
    ) -> anyhow::Result<(SavedFolder, u64)> {
        let (paths, progress) = (whole_folder()?, Progress::default());
        let mut scan = TreeScan::of(folder, &paths)?;
        let attributes = scan.add_attributes();
        self.0.upload(&scan.blobs, &progress).await?;
        let record = record_of(key, paths, &scan, attributes);
        let saved = Saved { description: Some(description), ..record };
        self.0.post(TOOL, "save", &saved).await?;
        Ok((SavedFolder::of(saved).context(INVALID_ENTRY)?, progress.done_bytes()))
    }

    /// The latest folder under `key`.
    ///
    /// # Errors
    /// If the node cannot be reached or refuses.
    pub async fn find(&self, key: &str) -> anyhow::Result<Option<SavedFolder>> {
        let (key, all) = (key.to_owned(), SavedPaths::from_iter([]));
        let request =
            RestoreRequest { key, fallbacks: Vec::new(), paths: &all, is_of_worker: true };
        Ok(find_saves(&self.0, &request).await?.pop().and_then(SavedFolder::of))
    }

    /// Makes `folder` equal to `saved`, and downloads only the files that differ.
    ///
    /// # Errors
    /// If the node or a file cannot be used, or the entry has more than `max_items` or more bytes
    /// than it declares. The folder is then in no known state.
    pub async fn mirror(
        &self,
        saved: &SavedFolder,
        folder: &Path,
        max_items: usize,
    ) -> anyhow::Result<()> {
        let (paths, progress) = (whole_folder()?, Progress::default());
        let locations = paths.locate(folder, &paths)?;
        let mut local = TreeScan::of(folder, &paths)?;
        let [root, attributes] = saved.digests.map(WireDigest::of);
        let (key, attributes, content_bytes) =
            (String::new(), Some(attributes), saved.content_bytes);
        let record = Saved { key, root, attributes, paths, content_bytes, description: None };
        let contents = contents::read(&self.0, &[record], &local, &progress, max_items).await?;
        let bytes = contents::size_bytes(&contents);
        anyhow::ensure!(bytes <= content_bytes, INVALID_ENTRY);
        remove_others(folder, &mut local, &contents)?;
        restore::write(&self.0, &contents, &locations, &local, PERMISSIONS, &progress)
            .await
            .map(drop)
    }
}

impl SavedFolder {
    fn of(saved: Saved) -> Option<Self> {
        Some(Self {
            digests: [saved.root.digest().ok()?, saved.attributes?.digest().ok()?],
            content_bytes: saved.content_bytes,
            description: saved.description?,
        })
    }
}

fn whole_folder() -> anyhow::Result<SavedPaths> {
    vec![PathBuf::new()].try_into()
}

/// Removes from `base` and from its scan what `contents` lacks, or has as another kind of file.
fn remove_others(base: &Path, local: &mut TreeScan, contents: &Tree) -> anyhow::Result<()> {
    for (path, _) in local.metadata.iter().filter(|(_, metadata)| metadata.is_dir()) {
        make_writable(&base.join(path))?;
    }
    let others = local.metadata.extract_if(.., |path, metadata| {
        !contents.get(path).is_some_and(|item| match item.kind {
            EntryKind::File { .. } => metadata.is_file(),
            EntryKind::Symlink(_) => metadata.is_symlink(),
            EntryKind::Folder => metadata.is_dir(),
        })
    });
    // A folder sorts before its entries.
    for (path, metadata) in Vec::from_iter(others).into_iter().rev() {
        local.files.remove(&path);
        let path = base.join(path);
        if metadata.is_dir() { fs::remove_dir(path) } else { fs::remove_file(path) }?;
    }
    Ok(())
}
