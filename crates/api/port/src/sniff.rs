//! Detects TLS, HTTP/2 or HTTP/1 from a connection's first bytes, without consuming them. Used by
//! `handshake`.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

/// What every HTTP/2 client sends first (RFC 9113, section 3.4).
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The first byte of a TLS handshake (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 0x16;

/// The protocol that a connection starts with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// A TLS handshake begins.
    Tls,
    /// The complete HTTP/2 preface was received.
    Http2,
    /// Anything else. The HTTP/1 parser rejects invalid input.
    Http1,
}

/// Detects the protocol, and returns a stream that replays the bytes read.
///
/// # Errors
/// If the connection fails or ends first.
pub(crate) async fn detect_protocol<I>(mut io: I) -> io::Result<(Protocol, Rewound<I>)>
where
    I: AsyncRead + Unpin,
{
    let mut head = [0; PREFACE.len()];
    let mut read = 0;
    let protocol = loop {
        match io.read(&mut head[read..]).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            len => read += len,
        }
        match &head[..read] {
            [TLS_HANDSHAKE, ..] => break Protocol::Tls,
            all if all == PREFACE => break Protocol::Http2,
            part if PREFACE.starts_with(part) => {}
            _ => break Protocol::Http1,
        }
    };
    Ok((protocol, Rewound { head, next: 0, end: read, io }))
}

/// A connection whose first bytes are read again.
#[derive(Debug)]
pub(crate) struct Rewound<I> {
    head: [u8; PREFACE.len()],
    /// `head[next..end]` has not been read again yet.
    next: usize,
    end: usize,
    io: I,
}

impl<I> Rewound<I> {
    pub(crate) const fn inner(&self) -> &I {
        &self.io
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for Rewound<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.next == self.end {
            return Pin::new(&mut self.io).poll_read(context, buffer);
        }
        let len = (self.end - self.next).min(buffer.remaining());
        buffer.put_slice(&self.head[self.next..self.next + len]);
        self.next += len;
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for Rewound<I> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    /// Sends `pieces`, and returns the detected protocol and all bytes read afterwards.
    async fn detect(pieces: &[&[u8]]) -> io::Result<(Protocol, Vec<u8>)> {
        let (mut client, server) = tokio::io::duplex(64);
        let write = async {
            for piece in pieces {
                client.write_all(piece).await.unwrap();
                tokio::task::yield_now().await;
            }
            drop(client);
        };
        let read = async {
            let (protocol, mut io) = detect_protocol(server).await?;
            let mut all = Vec::new();
            io.read_to_end(&mut all).await?;
            Ok((protocol, all))
        };
        tokio::join!(write, read).1
    }

    #[tokio::test]
    async fn detects_the_protocol_from_the_first_bytes() {
        for (bytes, expected) in [
            (b"\x16\x03\x01".as_slice(), Protocol::Tls),
            (PREFACE, Protocol::Http2),
            (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nmore", Protocol::Http2),
            (b"PUT / HTTP/1.1\r\n", Protocol::Http1),
            (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r!", Protocol::Http1),
            (b"\0", Protocol::Http1),
        ] {
            assert_eq!(detect(&[bytes]).await.unwrap(), (expected, bytes.to_vec()));
            let (a, b) = bytes.split_at(bytes.len() / 2);
            assert_eq!(detect(&[a, b]).await.unwrap(), (expected, bytes.to_vec()));
        }
        for short in [b"".as_slice(), b"P", b"PRI * HTTP/2.0\r\n"] {
            let error = detect(&[short]).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof, "{short:?}");
        }
    }

    proptest! {
        #[test]
        fn replays_all_bytes(bytes in prop::collection::vec(any::<u8>(), 1..200), cut: prop::sample::Index) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let (a, b) = bytes.split_at(cut.index(bytes.len()));
            match runtime.block_on(detect(&[a, b])) {
                Ok((_, read)) => prop_assert_eq!(read, bytes),
                Err(_) => prop_assert!(PREFACE.starts_with(&bytes)),
            }
        }
    }
}
