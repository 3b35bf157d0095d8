//! The `ByteStream` handlers for log resources: follow a growing log, append to it, and query its
//! size.

use std::time::Duration;

use bbb_logs::{LogPiece, Logs};
use bbb_reapi::{
    Invalid, LogResource, LogWriteResource,
    proto::bytestream::{QueryWriteStatusResponse, ReadRequest},
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::message::{DATA_FIELD, MAX_DATA_BYTES, WriteMessage, next};
use crate::{
    status::{self, IntoStatus},
    wire::{Message, Requests, Response, streaming},
};

/// How long a writer may pause between two messages.
const MAX_PAUSE: Duration = Duration::from_secs(300);

/// The interval of empty messages on a silent log. They show the reader that the log's node is
/// alive.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Streams existing and future data until the log ends or `read_limit` is reached.
pub(super) async fn read(
    logs: &dyn Logs,
    log: &LogResource,
    request: &ReadRequest,
    deadline: Option<Instant>,
) -> Result<Response, Status> {
    let offset = u64::try_from(request.read_offset)
        .map_err(|_| status::out_of_range("read_offset is negative"))?;
    let limit = u64::try_from(request.read_limit)
        .map_err(|_| Invalid::new("read_limit", "is negative").into_status())?;
    let remaining_bytes = if limit == 0 { u64::MAX } else { limit };
    let bytes = logs.read(log, offset).await.map_err(|error| error.into_status())?;
    let initial_state = (bytes, Bytes::new(), remaining_bytes);
    let messages = stream::try_unfold(
        initial_state,
        |(mut bytes, mut piece, mut remaining_bytes)| async move {
            if remaining_bytes == 0 {
                return Ok(None);
            }
            if piece.is_empty() {
                piece = match timeout(HEARTBEAT_INTERVAL, bytes.next()).await {
                    Err(_) => Bytes::new(),
                    Ok(Some(piece)) => piece.map_err(|error| error.into_status())?,
                    Ok(None) => return Ok(None),
                };
            }
            let fits = usize::try_from(remaining_bytes).unwrap_or(usize::MAX).min(MAX_DATA_BYTES);
            let data = piece.split_to(piece.len().min(fits));
            remaining_bytes -= data.len() as u64;
            Ok(Some((Message::of_bytes(DATA_FIELD, data), (bytes, piece, remaining_bytes))))
        },
    );
    Ok(streaming(messages, deadline))
}

/// Appends the messages of one call. Returns the log's committed size.
pub(super) async fn write(
    logs: &dyn Logs,
    log: &LogWriteResource,
    first: WriteMessage,
    mut requests: Requests,
) -> Result<i64, Status> {
    let name = first.resource_name.clone();
    let mut message = first;
    loop {
        if !message.resource_name.is_empty() && message.resource_name != name {
            let what = "differs from that of the first message";
            return Err(Invalid::new("resource_name", what).into_status());
        }
        let offset = u64::try_from(message.write_offset)
            .map_err(|_| Invalid::new("write_offset", "is negative").into_status())?;
        let is_last = message.finish_write;
        let piece = LogPiece { offset, data: message.data.into_bytes(), is_last };
        let written = logs.append(log, piece).await.map_err(|error| error.into_status())?;
        let committed = i64::try_from(written.committed).unwrap_or(i64::MAX);
        if is_last {
            return Ok(committed);
        }
        message = match timeout(MAX_PAUSE, next(&mut requests)).await {
            Ok(next) => match next? {
                Some(message) => message,
                None => return Ok(committed),
            },
            Err(_) => {
                let what =
                    "the write was idle for minutes: resume at the offset from QueryWriteStatus";
                return Err(status::deadline_exceeded(what));
            }
        };
    }
}

/// Handles `QueryWriteStatus` for a log.
pub(super) async fn write_status(
    logs: &dyn Logs,
    log: &LogWriteResource,
) -> Result<QueryWriteStatusResponse, Status> {
    let written = logs.write_status(log).await.map_err(|error| error.into_status())?;
    Ok(QueryWriteStatusResponse {
        committed_size: i64::try_from(written.committed).unwrap_or(i64::MAX),
        complete: written.has_ended,
    })
}
