//! What a task knows of the container image that it runs in. A [`Stager`](crate::Stager) supplies it.

use std::{any::Any, fmt, fs, io, path::PathBuf, sync::Arc};

use bbb_digest::Digest;
use bbb_sandbox::ImageRoot;

use crate::{
    cleanup::ActionFolder,
    error::{Error, blocking},
    folder_parts::FolderPart,
    stage::Prepared,
};

/// An image that is unpacked on this machine.
#[derive(Clone)]
pub struct StagedImage {
    /// The digest of its manifest, which identifies its files and environment.
    pub manifest: Digest,
    /// Its reference by digest, for the result.
    pub pinned: String,
    /// The folder with its files, in one of the sandbox's folders.
    pub files: PathBuf,
    /// Defaults for the command's environment.
    pub environment: Vec<(String, String)>,
    /// Keeps `files` in place until it is dropped.
    pub guard: Arc<dyn Any + Send + Sync>,
}

impl Prepared {
    /// Makes `image` the root of the command.
    ///
    /// # Errors
    /// If the folders for the command's changes to the image cannot be created.
    pub async fn set_image(&mut self, image: StagedImage) -> Result<(), Error> {
        let folder = Arc::clone(&self.folder);
        let make = move || {
            let made = folder.make_image_parts();
            made.map_err(|error| Error::fault("create the overlay of the image", error))
        };
        blocking("create the overlay of the image", make).await?;
        self.image = Some(image);
        Ok(())
    }

    /// The image as the sandbox needs it, with the command's changes going to `folder`.
    pub(crate) fn image_root(&self, folder: &ActionFolder) -> Option<ImageRoot> {
        Some(ImageRoot {
            files: self.image.as_ref()?.files.clone(),
            upper: folder.part(FolderPart::ImageUpper),
            work: folder.part(FolderPart::ImageWork),
        })
    }

    /// The command's variables, after those of the image that it does not set.
    pub(crate) fn environment(&self) -> impl Iterator<Item = &(String, String)> {
        let own = &self.loaded.command.environment;
        let defaults = self.image.iter().flat_map(|image| &image.environment);
        defaults.filter(|(name, _)| !own.iter().any(|(set, _)| set == name)).chain(own)
    }
}

impl ActionFolder {
    /// Creates the folders for the overlay of an image, which no reused folder has. Blocks.
    pub(crate) fn make_image_parts(&self) -> io::Result<()> {
        let parts = [FolderPart::ImageUpper, FolderPart::ImageWork];
        parts.into_iter().try_for_each(|part| fs::create_dir(self.part(part)))
    }
}

impl fmt::Debug for StagedImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("StagedImage").field(&self.pinned).finish()
    }
}
