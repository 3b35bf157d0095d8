//! The first stage: loads and validates a task's action, command and input tree. Also fetches
//! single input blobs for `fill`.

use std::{path::PathBuf, sync::Arc};

use bbb_digest::Digest;
use bbb_platform::Options;
use bbb_reapi::{Action, Command, OutputPath};
use bbb_scheduler::Task;
use bbb_store::{
    Blob, CasExt as _, Content, Encoding, Error as Storage, LocalFiles, MAX_MESSAGE_BYTES,
    PinnedBlob, Stores, TreeError, Wanted,
};
use bytes::Bytes;
use futures::TryStreamExt as _;
use tokio::io::AsyncWriteExt as _;

use crate::{error::Error, inputs::InputTree, place::FileContent};

/// A task with its loaded and validated action, before staging.
#[derive(Debug)]
pub(crate) struct LoadedAction {
    pub(crate) task: Task,
    pub(crate) stores: Stores,
    pub(crate) action: Action,
    pub(crate) command: Command,
    /// What the platform properties ask for.
    pub(crate) options: Options,
    pub(crate) inputs: InputTree,
    /// Directories that the command needs, parents first, relative to the input root.
    pub(crate) directories: Vec<OutputPath>,
}

impl LoadedAction {
    /// Loads the task's action and rejects it if it is invalid.
    pub(crate) async fn read(task: Task, stores: Stores) -> Result<Self, Error> {
        let digest = task.submission.key.action;
        let bytes = message(&task, &stores, digest).await;
        let bytes = bytes.map_err(|error| Error::storage("read the action", error))?;
        let action = Action::decode(digest.function(), &bytes)?;
        let (command, tree) = tokio::join!(
            message(&task, &stores, action.command),
            stores.trees.subtree(action.input_root),
        );
        let (command, tree) = match (command, tree) {
            (Ok(command), Ok(tree)) => (Command::decode(&command)?, tree),
            (_, Err(TreeError::Storage(Storage::Missing(_))))
            | (Err(Storage::Missing(_)), Ok(_)) => {
                return Err(all_missing(&stores, &action).await?);
            }
            (_, Err(error)) => return Err(Error::tree("action.input_root_digest", error)),
            (Err(error), _) => return Err(Error::storage("read the command", error)),
        };
        let inputs = InputTree::new(tree)?;
        let directories =
            inputs.directories_to_make(&command.working_directory, &command.outputs)?;
        let options = action.properties(&command).options()?;
        Ok(Self { task, stores, action, command, options, inputs, directories })
    }

    /// Extends `found` to all missing blobs of the action.
    pub(crate) async fn missing(&self, found: &[Digest]) -> Result<Error, Error> {
        let mut missing = found.to_vec();
        if let Error::Missing(all) = all_missing(&self.stores, &self.action).await? {
            missing.extend(all);
        }
        Ok(Error::Missing(missing))
    }
}

/// An encoded message: from the task if it came with it, otherwise from the CAS.
async fn message(task: &Task, stores: &Stores, digest: Digest) -> Result<Bytes, Storage> {
    match task.submission.blobs.get(digest) {
        Some(bytes) => Ok(bytes),
        None => stores.cas.get_bytes(digest, MAX_MESSAGE_BYTES).await,
    }
}

async fn all_missing(stores: &Stores, action: &Action) -> Result<Error, Error> {
    let tree = stores.trees.missing(action.input_root).await;
    let mut missing = tree.map_err(|error| Error::tree("action.input_root_digest", error))?;
    let command = stores.cas.find_missing(&[action.command]).await;
    missing.extend(command.map_err(|error| Error::storage("look for the command", error))?);
    Ok(Error::Missing(missing))
}

/// Pins a file to link to. Returns `None` if the store lacks the blob or the space for it, in which
/// case the caller copies it.
pub(crate) async fn pin(
    links: &dyn LocalFiles,
    digest: Digest,
    executable: bool,
) -> Result<Option<Arc<dyn PinnedBlob>>, Error> {
    match links.pin(digest, executable).await {
        Ok(file) => Ok(Some(file)),
        Err(Storage::Missing(_) | Storage::Full { .. }) => Ok(None),
        Err(error) => Err(Error::storage(format!("fetch the input {digest}"), error)),
    }
}

/// The content of a blob, and whether it had to be downloaded. A streamed blob is written to the path that `own` gives.
pub(crate) async fn fetch_content(
    stores: &Stores,
    digest: Digest,
    own: impl FnOnce() -> PathBuf,
) -> Result<(FileContent, bool), Error> {
    if digest.is_empty() {
        return Ok((FileContent::Bytes(Bytes::new()), false));
    }
    let unreadable = |error| Error::storage(format!("fetch the input {digest}"), error);
    let blob = stores.cas.get(digest, Wanted::ALL).await.map_err(unreadable)?;
    let was_downloaded = matches!(blob.content, Content::Stream(_));
    let content = match (blob.encoding, blob.content) {
        (Encoding::Identity, Content::Bytes(bytes)) => FileContent::Bytes(bytes),
        (Encoding::Identity, Content::File(file)) => FileContent::Stored(file),
        (encoding, content) => {
            let blob = Blob { size_bytes: blob.size_bytes, encoding, content };
            let path = own();
            let fault = |error| Error::fault(format!("write {}", path.display()), error);
            if let Some(folder) = path.parent() {
                tokio::fs::create_dir_all(folder).await.map_err(fault)?;
            }
            let mut file = tokio::fs::File::create_new(&path).await.map_err(fault)?;
            let mut stream = blob.into_stream();
            let mut written = 0;
            while let Some(bytes) = stream.try_next().await.map_err(unreadable)? {
                file.write_all(&bytes).await.map_err(fault)?;
                written += bytes.len() as u64;
            }
            file.flush().await.map_err(fault)?;
            // Closed here, not some time later, so that no action finds it open for writing.
            drop(file.into_std().await);
            if written != digest.size_bytes() {
                let what = format!("fetched {written} bytes for the input {digest}");
                return Err(Error::Unable(what));
            }
            FileContent::Spooled(path)
        }
    };
    Ok((content, was_downloaded))
}
