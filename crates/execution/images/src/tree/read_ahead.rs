//! Decompresses a layer on a second thread, while the first one writes its files.

use std::{
    io::{self, BufRead, Read},
    sync::mpsc::{self, Receiver, SyncSender},
    thread,
};

use bbb_archive::{UnpackError, decompress_tar};

use super::usage::StreamLimit;

/// The size of the pieces that pass between the threads.
const PIECE_BYTES: usize = 256 << 10;

/// The most pieces that wait for the writing thread.
const MAX_PIECES: usize = 16;

/// The decompressed bytes of a layer.
pub(super) struct Decompressed {
    pieces: Receiver<io::Result<Vec<u8>>>,
    piece: io::Cursor<Vec<u8>>,
    bytes: u64,
    limit: StreamLimit,
}

/// Calls `consume` with the decompressed form of `packed`.
///
/// # Errors
/// If no thread can be started.
pub(super) fn decompressed<T>(
    packed: impl Read + Send,
    limit: StreamLimit,
    consume: impl FnOnce(&mut Decompressed) -> T,
) -> io::Result<T> {
    let (sender, pieces) = mpsc::sync_channel(MAX_PIECES);
    thread::scope(|scope| {
        thread::Builder::new().name("decompress".into()).spawn_scoped(scope, move || {
            if let Err(error) = send_pieces(packed, &sender) {
                // The receiver is gone only after an error of its own.
                let _ = sender.send(Err(error));
            }
        })?;
        // Dropping the receiver stops the thread.
        Ok(consume(&mut Decompressed { pieces, piece: io::Cursor::default(), bytes: 0, limit }))
    })
}

fn send_pieces(packed: impl Read, sender: &SyncSender<io::Result<Vec<u8>>>) -> io::Result<()> {
    let mut stream = decompress_tar(packed).map_err(UnpackError::into_io)?;
    loop {
        let mut piece = Vec::with_capacity(PIECE_BYTES);
        let read = stream.by_ref().take(PIECE_BYTES as u64).read_to_end(&mut piece);
        // The bytes before an error are sent too, so that the error names the right entry.
        if piece.is_empty() || sender.send(Ok(piece)).is_err() {
            return read.map(drop);
        }
        read?;
    }
}

impl Decompressed {
    /// How many bytes have arrived.
    pub(super) const fn received_bytes(&self) -> u64 {
        self.bytes
    }
}

impl BufRead for Decompressed {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.piece.fill_buf()?.is_empty()
            && let Ok(piece) = self.pieces.recv()
        {
            self.piece = io::Cursor::new(piece?);
            self.bytes += self.piece.get_ref().len() as u64;
            self.limit.check(self.bytes).map_err(UnpackError::into_io)?;
        }
        self.piece.fill_buf()
    }

    fn consume(&mut self, count: usize) {
        self.piece.consume(count);
    }
}

impl Read for Decompressed {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?;
        self.piece.read(buffer)
    }
}
