//! Decides when the client of an HTTP/2 connection is gone.
//!
//! A silent client gets a ping. On a slow link the ping waits behind the node's own data, so a
//! client also counts as alive while it takes that data.

use std::{
    future::pending,
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::FutureExt as _;
use h2::{Ping, PingPong};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{sleep, sleep_until},
};

use crate::inflow::Inflow;

/// The silence after which a client gets a ping, and the least time for its answer.
pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(20);
/// The silence after which a client that has not answered is gone.
const MAX_SILENCE: Duration = Duration::from_secs(40);

/// Resolves when a silent client does not answer a ping.
pub(super) async fn is_dead(inflow: &Inflow, pings: Option<PingPong>) {
    let Some(mut pings) = pings else { return pending().await };
    loop {
        silence(inflow, KEEP_ALIVE).await;
        tokio::select! {
            biased;
            pong = pings.ping(Ping::opaque()) => match pong {
                Ok(_) => inflow.record_sign_of_life(),
                Err(_) => return,
            },
            // The sleep matters if this process was suspended.
            () = sleep(KEEP_ALIVE).then(|()| silence(inflow, MAX_SILENCE)) => return,
        }
    }
}

/// Resolves when the client has given no sign of life for `length`.
async fn silence(inflow: &Inflow, length: Duration) {
    while inflow.last_heard().elapsed() < length {
        sleep_until(inflow.last_heard() + length).await;
    }
}

/// A connection that records a sign of life whenever a write has had to wait and then succeeds. Any
/// other write shows only that a buffer has room.
pub(super) struct Watched<I> {
    io: I,
    inflow: Arc<Inflow>,
    is_blocked: bool,
}

impl<I> Watched<I> {
    pub(super) const fn new(io: I, inflow: Arc<Inflow>) -> Self {
        Self { io, inflow, is_blocked: false }
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for Watched<I> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write_vectored(context, slices);
        if std::mem::replace(&mut self.is_blocked, written.is_pending()) && written.is_ready() {
            self.inflow.record_sign_of_life();
        }
        written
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

impl<I: AsyncRead + Unpin> AsyncRead for Watched<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(context, buffer)
    }
}
