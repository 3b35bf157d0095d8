//! Receives the messages of one call within a memory budget.
//!
//! A message that is still arriving holds memory for [`MAX_TIME_IN_MEMORY`] at most, and a large
//! one only if the budget can spare it. Otherwise it arrives in a spool (a scratch file), and takes
//! its memory when it is complete. So slow senders cannot use up the budget.

use std::{error::Error, iter, time::Duration};

use axum::body::Body;
use bbb_port::{WaitBudget, WaitPermit};
use bbb_reapi::Invalid;
use futures::TryStreamExt as _;
use http::Extensions;
use http_body_util::BodyExt as _;
use tokio::time::timeout;
use tonic::Status;

use super::{FrameError, Frames, Rope};
use crate::{
    Budget, Reservation,
    budget::memory_exhausted,
    spool::Spool,
    status::{self, IntoStatus as _},
};

/// How long a client may pause within a message.
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// How long an incomplete message stays in memory.
const MAX_TIME_IN_MEMORY: Duration = Duration::from_secs(1);

/// Messages up to this size, in bytes, wait for memory instead of starting in a spool.
const SMALL_MESSAGE_BYTES: u64 = 64 << 10;

/// The stream of a call's request messages.
#[derive(Debug)]
pub struct Requests {
    body: Body,
    frames: Frames,
    budget: Budget,
    /// The connection's budget of waiting calls. `None` if the request did not come by HTTP/2.
    wait_budget: Option<WaitBudget>,
    /// The reservation for the current message.
    reserved: Option<Reservation>,
    /// The start of the current message, if it is not in `frames`.
    spool: Option<Spool>,
    /// Whether the call has a single request message, so that no data follows it.
    has_one_message: bool,
    ended: bool,
}

impl Requests {
    pub(super) fn new(extensions: &Extensions, body: Body, frames: Frames, budget: Budget) -> Self {
        Self {
            body,
            frames,
            budget,
            wait_budget: extensions.get().cloned(),
            reserved: None,
            spool: None,
            has_one_message: false,
            ended: false,
        }
    }

    /// Returns the next message, or `None` at the end. Releases the previous message's memory.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// If the body is malformed or interrupted, or no memory becomes free in time.
    pub async fn next_message(&mut self) -> Result<Option<Rope>, Status> {
        self.reserved = None;
        loop {
            if let Some(rest) = self.frames.next_message_len().map_err(frame_status)? {
                let spooled_bytes = self.spool.as_ref().map_or(0, Spool::len_bytes);
                return self.receive(spooled_bytes + rest as u64).await;
            }
            if self.ended {
                return self.frames.check_end().map(|()| None).map_err(frame_status);
            }
            self.read_frame().await?;
        }
    }

    /// As [`Requests::next_message`], for a call that has no further message.
    pub(super) async fn only_message(&mut self) -> Result<Option<Rope>, Status> {
        self.has_one_message = true;
        self.next_message().await
    }

    /// Whether the last message had the compressed flag.
    pub(super) fn was_compressed(&self) -> bool {
        self.frames.was_compressed()
    }

    /// Returns the memory of the last message to the budget.
    pub(crate) fn release_message(&mut self) {
        self.reserved = None;
    }

    /// Reserves `bytes` of the connection's HTTP/2 flow-control window for a call that waits for
    /// memory. On failure the request body is discarded, and the caller must fail the call after
    /// its wait.
    pub(crate) fn admit_waiter(&mut self, bytes: u64) -> Option<WaitPermit> {
        let Some(wait_budget) = &self.wait_budget else { return Some(WaitPermit::default()) };
        let permit = wait_budget.admit(bytes);
        if permit.is_none() {
            self.body = Body::empty();
        }
        permit
    }

    /// Receives a message of `len` bytes whose prefix has arrived.
    async fn receive(&mut self, len: u64) -> Result<Option<Rope>, Status> {
        if self.spool.is_none() {
            self.reserved = if self.frames.has_message() || len <= SMALL_MESSAGE_BYTES {
                Some(self.reserve(len).await?)
            } else {
                self.budget.try_reserve_spare(len)
            };
            if self.reserved.is_some() && !self.frames.has_message() {
                timeout(MAX_TIME_IN_MEMORY, self.read_rest()).await.unwrap_or(Ok(()))?;
            }
        }
        if !self.frames.has_message() {
            // Boxed, so that the future of the common call stays small.
            Box::pin(self.spool_rest(len)).await?;
        }
        if self.reserved.is_none() {
            self.reserved = Some(self.reserve(len).await?);
        }
        let Some(spool) = &self.spool else {
            return self.frames.next_message().map_err(frame_status);
        };
        let start = spool.stream(len).try_next().await;
        let start = start.map_err(|error| status::spool_lost(&error))?;
        self.spool = None;
        let mut message = Rope::from(start.unwrap_or_default());
        message.append(self.frames.next_message().map_err(frame_status)?.unwrap_or_default());
        Ok(Some(message))
    }

    /// Moves the message to a spool as it arrives, except for its last frame. Uses memory if that
    /// fails.
    async fn spool_rest(&mut self, len: u64) -> Result<(), Status> {
        let mut can_spool = true;
        while !self.frames.has_message() {
            if can_spool {
                let spool = self.spool.get_or_insert_with(|| self.budget.spools().spool());
                let pieces = self.frames.partial().clone().into_pieces(0).collect();
                can_spool = spool.append(pieces).await.is_ok();
                let has_begun = spool.len_bytes() > 0;
                if can_spool {
                    self.frames.drop_partial();
                    self.reserved = None;
                } else if has_begun {
                    // Slow senders have filled the spools. They must not take all memory next.
                    let spare =
                        self.budget.try_reserve_spare(len.min(self.budget.total_bytes() / 2));
                    self.reserved = Some(spare.ok_or_else(memory_exhausted)?);
                } else if self.reserved.is_none() {
                    self.reserved = Some(self.reserve(len).await?);
                }
            }
            timeout(MAX_PAUSE, self.read_part()).await.map_err(|_| {
                status::deadline_exceeded("timed out waiting for the rest of a message")
            })??;
        }
        Ok(())
    }

    /// Reserves memory for a message, waiting if necessary.
    async fn reserve(&mut self, bytes: u64) -> Result<Reservation, Status> {
        if let Some(reservation) = self.budget.try_reserve(bytes) {
            return Ok(reservation);
        }
        if self.has_one_message && self.spool.is_some() && self.frames.has_message() {
            // No more data arrives, so this call occupies none of the window.
            return self.budget.reserve(bytes).await;
        }
        let permit = self.admit_waiter(bytes);
        let reservation = self.budget.reserve(bytes).await?;
        // Without a permit the body was discarded, so the call fails although it got the memory.
        permit.map(|_| reservation).ok_or_else(memory_exhausted)
    }

    async fn read_rest(&mut self) -> Result<(), Status> {
        while !self.frames.has_message() {
            self.read_part().await?;
        }
        Ok(())
    }

    /// Reads one more frame of an incomplete message.
    async fn read_part(&mut self) -> Result<(), Status> {
        if self.ended {
            return Err(frame_status(FrameError::Interrupted));
        }
        self.read_frame().await
    }

    async fn read_frame(&mut self) -> Result<(), Status> {
        match self.body.frame().await {
            Some(Ok(frame)) => frame.into_data().into_iter().for_each(|data| {
                self.frames.push(data);
            }),
            Some(Err(error)) => return Err(body_status(&error)),
            None => self.ended = true,
        }
        Ok(())
    }
}

/// The status with which a layer failed the body, or else CANCELLED.
fn body_status(error: &(dyn Error + 'static)) -> Status {
    let mut causes = iter::successors(Some(error), |&error| error.source());
    let status = causes.find_map(|cause| cause.downcast_ref::<Status>()).cloned();
    status.unwrap_or_else(|| status::cancelled(format!("request was interrupted: {error}")))
}

/// UNIMPLEMENTED with the accepted encodings, as gRPC's compression specification requires.
pub(super) fn unsupported_encoding() -> Status {
    let mut status = status::unimplemented(FrameError::Compressed.to_string());
    let accepted = tonic::metadata::MetadataValue::from_static("identity,gzip");
    status.metadata_mut().insert("grpc-accept-encoding", accepted);
    status
}

fn frame_status(error: FrameError) -> Status {
    match error {
        FrameError::Compressed => unsupported_encoding(),
        // REAPI uses INVALID_ARGUMENT for oversized requests, whereas gRPC libraries use
        // RESOURCE_EXHAUSTED.
        FrameError::TooLong { .. } => Invalid::new("message", error).into_status(),
        FrameError::Flag(_) | FrameError::Interrupted => status::internal(error.to_string()),
    }
}
