//! Reads a local file as the data of a blob to store.

use std::{fs::File, io, os::unix::fs::FileExt as _, path::PathBuf, sync::Arc};

use bbb_digest::Digest;
use bytes::Bytes;
use futures::{StreamExt as _, stream};

use crate::{
    Encoding, READ_CHUNK_BYTES, Source, SourceContent, SourceStream, source::open_regular,
};

/// Larger files are streamed.
const MAX_READ_AT_ONCE_BYTES: u64 = 4 << 20;

/// Opens a file as a blob source that survives a later rename or unlink. A small file is read at
/// once.
///
/// # Errors
/// If the file cannot be opened, or a small one cannot be read.
pub async fn open_as_source(digest: Digest, path: PathBuf) -> io::Result<Source> {
    let size_bytes = digest.size_bytes();
    let opened = bbb_sync::spawn_blocking(move || {
        let file = open_regular(&path)?;
        if size_bytes <= MAX_READ_AT_ONCE_BYTES {
            read(&file, 0, size_bytes).map(SourceContent::Bytes)
        } else {
            Ok(SourceContent::Stream(stream_file(file, size_bytes)))
        }
    });
    let content = opened.await.map_err(io::Error::other).flatten()?;
    Ok(Source { encoding: Encoding::Identity, content })
}

/// Streams an open file, reading on blocking threads.
fn stream_file(file: File, size_bytes: u64) -> SourceStream {
    let file = Arc::new(file);
    stream::try_unfold(0, move |start| {
        let file = Arc::clone(&file);
        async move {
            if start >= size_bytes {
                return Ok(None);
            }
            let end = size_bytes.min(start + READ_CHUNK_BYTES);
            let piece = bbb_sync::spawn_blocking(move || read(&file, start, end));
            Ok(Some((piece.await.map_err(io::Error::other)??, end)))
        }
    })
    .boxed()
}

fn read(file: &File, start: u64, end: u64) -> io::Result<Bytes> {
    let mut bytes = vec![0; (end - start) as usize];
    file.read_exact_at(&mut bytes, start)?;
    Ok(bytes.into())
}
