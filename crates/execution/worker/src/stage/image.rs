//! [`StagedImage`]: the unpacked container image in which a task runs. The
//! [`Stager`](crate::Stager) of `bbb-images` supplies it.

use std::{any::Any, fs, io, path::PathBuf, sync::Arc};

use bbb_digest::Digest;

use crate::folder::{cleanup::ActionFolder, parts::FolderPart};

/// An image that is unpacked on this machine.
#[derive(Clone)]
pub struct StagedImage {
    /// The digest of its manifest, which identifies its files and environment.
    pub manifest: Digest,
    /// Its reference by digest, for the result.
    pub digest_reference: String,
    /// Set if a tag has named it, and the cluster can resolve that without the client.
    pub tag: Option<bbb_store::ResolvedTag>,
    /// The folder with its files, in one of the sandbox's folders.
    pub files: PathBuf,
    /// Defaults for the command's environment.
    pub environment: Vec<(String, String)>,
    /// The prefix of the command's arguments: the image's entry point, if the action asks for it.
    pub entrypoint: Vec<String>,
    /// Keeps `files` in place until it is dropped.
    pub guard: Arc<dyn Any + Send + Sync>,
}

impl ActionFolder {
    /// Creates the folders for the overlay of an image, which no reused folder has. Blocks.
    pub fn make_image_parts(&self) -> io::Result<()> {
        let parts = [FolderPart::ImageUpper, FolderPart::ImageWork];
        parts.into_iter().try_for_each(|part| fs::create_dir(self.part(part)))
    }
}
