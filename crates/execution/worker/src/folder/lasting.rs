//! The folder of a persistent worker or of a runner.

use std::{io, sync::Arc};

use super::{
    cleanup::{Cleaner, SharedFolder},
    parts::FolderPart,
};
use crate::{
    error::{Error, blocking_io},
    executor::TaskReporter,
};

impl Cleaner {
    /// Creates a folder for a sandbox that outlives its tasks: its exec root, its `/tmp`, its
    /// stderr and its changes to an image.
    pub async fn lasting_folder(&self, has_image: bool) -> Result<SharedFolder, Error> {
        // The folder belongs to no task, and so holds no slot.
        let folder = Arc::new(self.folder("persistent", &TaskReporter::to(|_| {})).await?);
        folder.set_reusable(false);
        blocking_io("create the folder of a lasting sandbox", move || {
            folder.make(&[FolderPart::Root, FolderPart::Temporary, FolderPart::Stderr])?;
            if has_image {
                folder.make_image_parts()?;
            }
            io::Result::Ok(folder)
        })
        .await
    }
}
