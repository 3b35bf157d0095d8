//! Writes the files that `run` keeps in the git folder. No other call sees one half written.

use std::{
    io::{self, Write as _},
    path::Path,
};

use bbb_textfile::Replacement;
use tempfile::NamedTempFile;

/// Replaces the file. After a power loss, it may have lost a part of its content.
pub(super) fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    bbb_textfile::replace(path, content, Replacement::default())
}

/// Replaces a file whose reader cannot tell that a part is lost.
pub(super) fn replace_synced(path: &Path, content: &[u8]) -> io::Result<()> {
    bbb_textfile::replace(path, content, Replacement { is_synced: true, ..Replacement::default() })
}

/// Fails if the file exists.
pub(super) fn create(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = NamedTempFile::new_in(path.parent().ok_or(io::ErrorKind::InvalidInput)?)?;
    file.write_all(content)?;
    Ok(file.persist_noclobber(path).map(drop)?)
}
