//! Serves HTTP/2 on one connection, and resizes its flow-control windows as `window` decides.
//!
//! This uses h2 without hyper, which cannot resize the windows of an open connection.

mod liveness;
mod request_body;
mod response;
#[cfg(test)]
mod tests;

use std::{
    convert::Infallible,
    future::{pending, poll_fn},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    task::Poll,
};

use axum::{body::Body, extract::Request};
use bbb_sync::lock;
use bytes::Bytes;
use h2::server::Builder;
use http::Response;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::yield_now,
};

pub use self::response::ReadOnDemand;
use self::{liveness::Watched, request_body::RequestBody};
use crate::{
    application::CallType,
    executor::execute,
    inflow::{Inflow, WaitBudget},
    window::{Window, stream_window_bytes},
};

/// How many calls one connection may have open at once.
const MAX_CONCURRENT_STREAMS: u32 = 1_024;

/// The most that a call's headers may take, in bytes. It also holds for HTTP/1.
pub(crate) const MAX_HEADER_BYTES: u32 = 64 << 10;

/// The maximum frame size.
const MAX_FRAME_BYTES: u32 = 256 << 10;

/// How much of a response h2 may buffer before it takes the next piece. The default of 400 KiB
/// would be outside of all budgets if the pieces are small.
const MAX_SEND_BUFFER_BYTES: usize = 32 << 10;

/// How often the window may grow between the starts of two calls. nginx cuts a call during which it
/// gets a thousand SETTINGS frames.
const MAX_GROWTHS: u32 = 50;

/// What the port makes of a request.
pub(crate) enum Answer<F> {
    Respond(Option<CallType>, F),
    Reset,
}

/// The parts of [`serve`] share this. They run in one task, so none waits for the lock.
struct Connection<I> {
    h2: Mutex<h2::server::Connection<I, Bytes>>,
    inflow: Arc<Inflow>,
    growths: AtomicU32,
}

/// Serves `io` until the connection ends. It takes no new calls once `closing` has resolved.
pub(crate) async fn serve<I, F, B>(
    io: I,
    window: Window,
    closing: impl Future<Output = ()>,
    answer: impl Fn(Request) -> Answer<F>,
) -> Result<(), h2::Error>
where
    I: AsyncRead + AsyncWrite + Unpin,
    F: Future<Output = Response<B>> + Send + 'static,
    B: http_body::Body<Data = Bytes, Error = axum::Error> + Unpin + Send + 'static,
{
    let inflow = Arc::clone(window.inflow());
    let mut h2 = builder(window.bytes()).handshake(Watched::new(io, Arc::clone(&inflow))).await?;
    let pings = h2.ping_pong();
    let connection = Connection { h2: Mutex::new(h2), inflow, growths: AtomicU32::new(0) };
    tokio::select! {
        // Only this first part reads and writes. The others see what it has just read, and yield
        // after a change, so that it sends that.
        biased;
        ended = connection.accept_calls(answer) => ended,
        never = connection.follow(window) => match never {},
        never = connection.close_after(closing) => match never {},
        () = liveness::is_dead(&connection.inflow, pings) => Err(h2::Reason::CANCEL.into()),
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> Connection<I> {
    async fn accept_calls<F, B>(
        &self,
        answer: impl Fn(Request) -> Answer<F>,
    ) -> Result<(), h2::Error>
    where
        F: Future<Output = Response<B>> + Send + 'static,
        B: http_body::Body<Data = Bytes, Error = axum::Error> + Unpin + Send + 'static,
    {
        while let Some(call) = poll_fn(|context| lock(&self.h2).poll_accept(context)).await {
            let (request, mut reply) = call?;
            self.growths.store(0, Relaxed);
            let (mut head, stream) = request.into_parts();
            let body = Body::new(RequestBody::new(&head.headers, stream, &self.inflow));
            head.extensions.insert(WaitBudget(Arc::clone(&self.inflow)));
            match answer(Request::from_parts(head, body)) {
                Answer::Respond(call_type, response) => {
                    execute(call_type, response::send(reply, response));
                }
                Answer::Reset => reply.send_reset(h2::Reason::INTERNAL_ERROR),
            }
        }
        Ok(())
    }

    async fn follow(&self, mut window: Window) -> Infallible {
        loop {
            let (before, wanted) = (window.bytes(), window.next_size().await);
            if wanted < before {
                // The client may use the larger window until it has heard of the smaller one.
                self.resize_streams(wanted).await;
                self.until_acknowledged(wanted).await;
                self.inflow.send_window_updates();
                window.shrink(wanted);
            } else if self.growths.fetch_add(1, Relaxed) < MAX_GROWTHS {
                window.grow(wanted);
            } else {
                continue;
            }
            lock(&self.h2).set_target_window_size(window.bytes() as u32);
            // After a shrink, this differs from `wanted` only if a call has stalled meanwhile.
            if window.bytes() != wanted.min(before) {
                self.resize_streams(window.bytes()).await;
            }
        }
    }

    /// Sends SETTINGS, which h2 refuses until the client has acknowledged the previous ones.
    async fn resize_streams(&self, window_bytes: u64) {
        let bytes = stream_window_bytes(window_bytes);
        let send = || lock(&self.h2).set_initial_window_size(bytes);
        poll_fn(|_| send().map_or(Poll::Pending, Poll::Ready)).await;
        yield_now().await;
    }

    /// h2 does not report the acknowledgement of SETTINGS, except by taking the next ones.
    async fn until_acknowledged(&self, window_bytes: u64) {
        self.resize_streams(window_bytes).await;
    }

    async fn close_after(&self, closing: impl Future<Output = ()>) -> Infallible {
        closing.await;
        lock(&self.h2).graceful_shutdown();
        yield_now().await;
        pending().await
    }
}

fn builder(window_bytes: u64) -> Builder {
    let mut builder = Builder::new();
    builder
        .initial_window_size(stream_window_bytes(window_bytes))
        .initial_connection_window_size(window_bytes as u32)
        .max_send_buffer_size(MAX_SEND_BUFFER_BYTES)
        .max_frame_size(MAX_FRAME_BYTES)
        .max_header_list_size(MAX_HEADER_BYTES)
        .max_concurrent_streams(MAX_CONCURRENT_STREAMS)
        // h2 counts data that arrives after an early answer as an error, over the whole life of the
        // connection. With a limit, it would eventually close a healthy connection.
        .max_local_error_reset_streams(None)
        // A client may cancel all of its calls at once, before the server has seen them.
        .max_pending_accept_reset_streams(MAX_CONCURRENT_STREAMS as usize);
    builder
}
