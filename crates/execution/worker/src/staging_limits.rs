//! Recognizes a command that has failed because its inputs were staged as an overlay, as hard links
//! or below the FUSE layer, and adds a hint or causes a retry.
//!
//! The kernel reports errors such as `EXDEV` only to the command, so this searches the command's
//! stdout and stderr.

use std::{
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    path::Path,
    sync::Arc,
};

use bbb_sandbox_api::{ExecRoot, Status};
use rustix::process::Signal;

use crate::{
    error::{Error, blocking},
    run::FinishedCommand,
    settings::Settings,
};

/// How much of the end of each stream is searched.
const SEARCHED_BYTES: u64 = 256 << 10;

/// How glibc, musl and the runtimes of languages describe `EXDEV` and `EOVERFLOW`, in lower case.
const EXDEV: &[&str] = &["cross-device", "crossesdevices", "exdev"];
const EOVERFLOW: &[&str] = &["value too large for", "eoverflow"];

/// What a write, `chmod`, `tar` and `gzip` say about a hard link into the store.
const HARD_LINK_ERRORS: &[&str] =
    &["permission denied", "not permitted", "changed as we read", "other link"];

const BAD_SECTOR_ERRORS: &[&str] = &["input/output error", "i/o error", "bus error"];

const LINK_HINT: &str = "inputs are read-only hard links on this worker (--hard_link_inputs); if the \
                         command needs copies, give it the platform property staging=plain";
const RENAME_HINT: &str = "if the command renames an input directory, which an overlay refuses as \
                           a cross-device link, give it the platform property staging=plain";

impl FinishedCommand {
    /// Adds the remedy to the message of a command that may have failed because of an overlay or
    /// hard links.
    ///
    /// # Errors
    /// If the input layer may have caused the failure. The task is then retried without the layer.
    pub(crate) async fn check_if_staging_caused_failure(
        &mut self,
        settings: &Settings,
    ) -> Result<(), Error> {
        let is_overlay = matches!(self.prepared.root, ExecRoot::Overlay { .. });
        if self.exit.status.code() == 0 || !(is_overlay || self.prepared.inputs.are_hard_links()) {
            return Ok(());
        }
        let streams = [self.prepared.stdout(), self.prepared.stderr()];
        let folder = Arc::clone(&self.prepared.folder);
        let [is_rename, is_overflow, is_link, is_unreadable] =
            blocking("read the command's output", move || {
                let _folder = folder;
                // A stream that cannot be read fails the action later, when it is hashed.
                let text = streams.map(|path| tail(&path).unwrap_or_default()).concat();
                Ok([EXDEV, EOVERFLOW, HARD_LINK_ERRORS, BAD_SECTOR_ERRORS]
                    .map(|phrases| phrases.iter().any(|it| text.contains(it))))
            })
            .await?;
        if is_unreadable || self.exit.status.code() == Status::Signaled(Signal::BUS.as_raw()).code()
        {
            // The staged files may be damaged, so later actions must not share them.
            self.prepared.inputs.retire();
        }
        // The layer can cause both errors: it needs an overlay even for a small tree (`EXDEV`), and
        // makes inode numbers exceed 32 bits (`EOVERFLOW`).
        if self.prepared.input_layer.is_some() && (is_rename || is_overflow) {
            let why = "the command failed with an error that the layer of --reuse and --lazy_inputs can cause";
            return self.retry_without_layer(why.into(), settings);
        }
        let hint = if is_overlay {
            is_rename.then_some(RENAME_HINT)
        } else {
            is_link.then_some(LINK_HINT)
        };
        self.prepared.notes.extend(hint.map(str::to_owned));
        Ok(())
    }
}

/// The end of a file, in lower case. Blocks.
fn tail(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(SEARCHED_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(SEARCHED_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).to_ascii_lowercase())
}
