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

/// The length of an HTTP/2 frame's header, and the type of the frame that begins a request
/// (RFC 9113, sections 4.1 and 6.2).
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS_FRAME: u8 = 1;
/// Clients send well under this much before their first request.
const MAX_HEAD_BYTES: usize = 1024;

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
    Ok((protocol, Rewound { head: head[..read].to_vec(), next: 0, io }))
}

/// A connection whose first bytes are read again.
#[derive(Debug)]
pub(crate) struct Rewound<I> {
    head: Vec<u8>,
    /// `head[next..]` has not been read again yet.
    next: usize,
    io: I,
}

impl<I> Rewound<I> {
    pub(crate) const fn inner(&self) -> &I {
        &self.io
    }
}

impl<I: AsyncRead + Unpin> Rewound<I> {
    /// Reads ahead until an HTTP/2 client has begun a request, or its connection has ended. It can
    /// be cancelled.
    pub(crate) async fn wait_for_request(&mut self) {
        let mut frame = PREFACE.len();
        while self.head.len() < MAX_HEAD_BYTES {
            match self.head.get(frame..frame + FRAME_HEADER_BYTES) {
                Some([_, _, _, HEADERS_FRAME, ..]) => return,
                Some(&[a, b, c, ..]) => {
                    frame += FRAME_HEADER_BYTES + u32::from_be_bytes([0, a, b, c]) as usize;
                }
                _ => match self.io.read_buf(&mut self.head).await {
                    Ok(0) | Err(_) => return,
                    Ok(_) => {}
                },
            }
        }
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for Rewound<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.next == self.head.len() {
            return Pin::new(&mut self.io).poll_read(context, buffer);
        }
        let len = (self.head.len() - self.next).min(buffer.remaining());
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

    #[tokio::test(start_paused = true)]
    async fn reads_ahead_until_the_first_request_and_loses_nothing() {
        let (mut client, server) = tokio::io::duplex(1024);
        let settings =
            [PREFACE.as_slice(), &[0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 2, 0, 1, 1, 1]].concat();
        client.write_all(&settings).await.unwrap();
        let (_, mut io) = detect_protocol(server).await.unwrap();
        let hour = std::time::Duration::from_hours(1);
        tokio::time::timeout(hour, io.wait_for_request()).await.unwrap_err();
        let headers = [0, 0, 1, HEADERS_FRAME, 4, 0, 0, 0, 1, 0x82];
        client.write_all(&headers).await.unwrap();
        tokio::time::timeout(hour, io.wait_for_request()).await.unwrap();
        drop(client);
        let mut all = Vec::new();
        io.read_to_end(&mut all).await.unwrap();
        assert_eq!(all, [&settings[..], &headers].concat());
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
