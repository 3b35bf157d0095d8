//! The trait through which `unpack` delivers an archive's entries. `bbb-assets` implements it for
//! the CAS.

use std::io::{self, Read};

use super::path::EntryPath;

/// Receives the entries of an archive, parents first.
pub trait Sink {
    /// Adds a directory, before any of its contents.
    ///
    /// # Errors
    /// Any error aborts the unpacking.
    fn directory(&mut self, path: &EntryPath) -> io::Result<()>;

    /// Adds a file. Unread `content` is skipped.
    ///
    /// # Errors
    /// Any error aborts the unpacking. Errors from `content` must be returned unchanged.
    fn file(
        &mut self,
        path: &EntryPath,
        executable: bool,
        content: &mut dyn Read,
    ) -> io::Result<()>;

    /// Adds a hard link to an earlier file.
    ///
    /// # Errors
    /// Any error aborts the unpacking.
    fn link(&mut self, path: &EntryPath, to: &EntryPath) -> io::Result<()>;

    /// Adds a symlink whose target lexically stays within the root. If it leaves the root through
    /// other symlinks, unpacking fails after the last entry.
    ///
    /// # Errors
    /// Any error aborts the unpacking.
    fn symlink(&mut self, path: &EntryPath, target: &str) -> io::Result<()>;
}
