//! Writes the files that `run` keeps in the git folder. No other call sees one half written.

use std::{
    io::{self, Write as _},
    path::Path,
};

use tempfile::NamedTempFile;

/// Replaces the file. After a power loss, it may have lost a part of its content.
pub(super) fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    Ok(beside(path, content)?.persist(path).map(drop)?)
}

/// Replaces a file whose reader cannot tell that a part is lost.
pub(super) fn replace_synced(path: &Path, content: &[u8]) -> io::Result<()> {
    let file = beside(path, content)?;
    file.as_file().sync_data()?;
    Ok(file.persist(path).map(drop)?)
}

/// Fails if the file exists.
pub(super) fn create(path: &Path, content: &[u8]) -> io::Result<()> {
    Ok(beside(path, content)?.persist_noclobber(path).map(drop)?)
}

fn beside(path: &Path, content: &[u8]) -> io::Result<NamedTempFile> {
    let mut file = NamedTempFile::new_in(path.parent().ok_or(io::ErrorKind::InvalidInput)?)?;
    file.write_all(content).map(|()| file)
}
