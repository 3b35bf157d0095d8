//! Merges the small writes of a connection into few large ones. Used by `connection`.
//!
//! h2 writes and flushes once for each data frame, and most clients allow frames of only 16 KiB.
//! Each write is a system call and a TCP segment or TLS record, which costs more than buffering the
//! frame. So [`Coalescing`] ignores flushes, and [`Flusher::run`] flushes whenever the connection
//! goes idle.

mod body_chunks;
mod write_buffer;

use std::{
    future::poll_fn,
    io::{self, IoSlice},
    pin::{Pin, pin},
    sync::{Arc, Mutex},
    task::{Context, Poll, ready},
};

use bbb_sync::lock;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(crate) use self::body_chunks::BodyChunks;
use self::write_buffer::WriteBuffer;

/// A larger write bypasses the buffer.
const MAX_BUFFERED_WRITE_BYTES: usize = 32 << 10;

/// The socket as the HTTP library sees it. Written bytes are sent only while its [`Flusher`] runs.
pub(crate) struct Coalescing<I>(Arc<Mutex<Buffered<I>>>);

/// Sends what was written to a [`Coalescing`].
pub(crate) struct Flusher<I>(Arc<Mutex<Buffered<I>>>);

struct Buffered<I> {
    io: I,
    unsent: WriteBuffer,
    limit_bytes: usize,
}

/// Wraps `io` in a buffer of at most `limit_bytes`, which copies no large slice of `body_chunks`.
pub(crate) fn coalesce<I>(
    io: I,
    limit_bytes: usize,
    body_chunks: BodyChunks,
) -> (Coalescing<I>, Flusher<I>) {
    let unsent = WriteBuffer::new(body_chunks);
    let shared = Arc::new(Mutex::new(Buffered { io, unsent, limit_bytes }));
    (Coalescing(Arc::clone(&shared)), Flusher(shared))
}

impl<I: AsyncWrite + Unpin> Flusher<I> {
    /// Polls `connection`, which writes to the [`Coalescing`], and flushes after each poll. While
    /// `expects_more` holds, it yields once before flushing a small write, so that other calls can
    /// add their data.
    ///
    /// Fails if the socket does. When `connection` ends without a shutdown, what the socket does
    /// not accept at once is lost.
    pub(crate) async fn run<T>(
        &self,
        connection: impl Future<Output = T>,
        expects_more: impl Fn() -> bool,
    ) -> io::Result<T> {
        let mut connection = pin!(connection);
        let mut has_yielded = false;
        poll_fn(|context| {
            let ended = connection.as_mut().poll(context);
            let mut buffered = lock(&self.0);
            if let Poll::Ready(ended) = ended {
                let _best_effort = buffered.poll_flush(context);
                return Poll::Ready(Ok(ended));
            }
            let is_small = (1..MAX_BUFFERED_WRITE_BYTES).contains(&buffered.unsent.len());
            if is_small && !has_yielded && expects_more() {
                has_yielded = true;
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            // `has_yielded` stays set while the socket is full. Otherwise the task would keep
            // waking itself.
            has_yielded = true;
            ready!(buffered.poll_flush(context))?;
            has_yielded = false;
            Poll::Pending
        })
        .await
    }
}

impl<I: AsyncWrite + Unpin> Buffered<I> {
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.unsent.poll_drain(Pin::new(&mut self.io), context)
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.io).poll_flush(context)
    }
}

impl<I: AsyncWrite + Unpin> Coalescing<I> {
    /// Sends what is buffered, and then lets `write` use the socket itself.
    pub(crate) fn poll_past_buffer<T>(
        &self,
        context: &mut Context<'_>,
        write: impl FnOnce(&I, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let mut buffered = lock(&self.0);
        ready!(buffered.poll_send(context))?;
        write(&buffered.io, context)
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for Coalescing<I> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let buffered = &mut *lock(&self.0);
        let len: usize = slices.iter().map(|slice| slice.len()).sum();
        if len > MAX_BUFFERED_WRITE_BYTES.min(buffered.limit_bytes) {
            ready!(buffered.poll_send(context))?;
            return Pin::new(&mut buffered.io).poll_write_vectored(context, slices);
        }
        if buffered.unsent.len() + len > buffered.limit_bytes {
            ready!(buffered.poll_send(context))?;
        }
        slices.iter().for_each(|slice| buffered.unsent.push(slice));
        Poll::Ready(Ok(len))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffered = lock(&self.0);
        ready!(buffered.poll_send(context))?;
        Pin::new(&mut buffered.io).poll_shutdown(context)
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for Coalescing<I> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut lock(&self.0).io).poll_read(context, buffer)
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, time::Duration};

    use futures::FutureExt as _;
    use proptest::prelude::*;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _, duplex},
        time::timeout,
    };

    use super::*;

    /// Records the size of each write.
    #[derive(Default)]
    struct Sizes(Vec<usize>);

    impl AsyncWrite for Sizes {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.0.push(bytes.len());
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[test]
    fn flushed_frames_leave_together_up_to_the_limit() {
        let (mut io, flusher) = coalesce(Sizes::default(), 64 << 10, BodyChunks::default());
        let connection = async {
            for len in [16 << 10; 5].into_iter().chain([40 << 10, 9, 9]) {
                io.write_all(&vec![0; len]).await.unwrap();
                io.flush().await.unwrap();
            }
            pending::<()>().await;
        };
        assert!(flusher.run(connection, || false).now_or_never().is_none());
        // Four frames fill the buffer. The fifth leaves before the large write, which is not
        // copied. Then 9 + 9 bytes.
        assert_eq!(lock(&flusher.0).io.0, [64 << 10, 16 << 10, 40 << 10, 18]);
    }

    /// Paused time advances only while no task is ready, so the timeout shows that the task sleeps.
    #[tokio::test(start_paused = true)]
    async fn a_full_socket_does_not_keep_the_task_busy() {
        let (server_io, _client_io) = duplex(4);
        let (mut io, flusher) = coalesce(server_io, 1 << 10, BodyChunks::default());
        io.write_all(b"more than fits").await.unwrap();
        let running = flusher.run(pending::<()>(), || true);
        assert!(timeout(Duration::from_secs(1), running).await.is_err());
    }

    #[tokio::test]
    async fn a_failed_write_ends_the_connection() {
        let (mut io, flusher) = coalesce(duplex(4).0, 1 << 10, BodyChunks::default());
        io.write_all(b"lost").await.unwrap();
        let error = flusher.run(pending::<()>(), || true).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }

    proptest! {
        /// Each write waits for the reader's reply, so one that is held back would hang.
        #[test]
        fn every_write_arrives_in_order_without_a_flush(
            rounds in prop::collection::vec(prop::collection::vec(0..50_000_usize, 1..4), 1..4),
            limit_bytes in 0..100_000_usize,
            socket_bytes in 1_000..100_000_usize,
            frame_bytes in 1_000..50_000_usize,
            expects_more: bool,
        ) {
            let (server_io, mut client_io) = duplex(socket_bytes);
            let chunks = BodyChunks::default();
            let (mut io, flusher) = coalesce(server_io, limit_bytes, chunks.clone());
            let piece = |len: &usize| (0..*len).map(|at| ((at + len) % 251) as u8).collect::<Vec<_>>();
            let connection = async {
                for round in &rounds {
                    for len in round {
                        for frame in chunks.register(piece(len).into()).chunks(frame_bytes) {
                            io.write_all(frame).await.unwrap();
                        }
                    }
                    io.read_u8().await.unwrap();
                }
            };
            let client = async {
                for round in &rounds {
                    let expected: Vec<u8> = round.iter().flat_map(piece).collect();
                    let mut found = vec![0; expected.len()];
                    client_io.read_exact(&mut found).await.unwrap();
                    assert!(found == expected);
                    client_io.write_u8(0).await.unwrap();
                }
            };
            let both = async { tokio::join!(flusher.run(connection, || expects_more), client).0 };
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
            runtime.block_on(async { timeout(Duration::from_secs(1), both).await })??;
        }
    }
}
