//! A resumable `ByteStream.Read` of a blob or a log: after a failure, it continues at the current
//! offset.

use std::{ops::Range, sync::Mutex};

use bbb_reapi::proto::bytestream::{
    ReadRequest, ReadResponse, byte_stream_client::ByteStreamClient,
};
use tonic::{Code, Status, Streaming};

use crate::{connection::Connection, retry::CallError};

pub(crate) struct StreamReader {
    connection: Connection,
    resource_name: String,
    offset: i64,
    /// Known for a blob, but not for a log.
    end: Option<i64>,
    /// An attempt takes the stream, and puts it back unless it has failed.
    stream: Mutex<Option<Streaming<ReadResponse>>>,
}

/// The node has no such blob or log. Holds the node's message.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct NotFound(String);

impl StreamReader {
    pub(crate) fn new(connection: Connection, resource_name: String) -> Self {
        Self { connection, resource_name, offset: 0, end: None, stream: Mutex::new(None) }
    }

    pub(crate) fn of_blob(
        connection: Connection,
        resource_name: String,
        range: Range<u64>,
    ) -> Self {
        let end = Some(range.end.cast_signed());
        Self { offset: range.start.cast_signed(), end, ..Self::new(connection, resource_name) }
    }

    /// The next piece, which is empty for a log's heartbeat, or `None` at the end. The timeout and
    /// the retry count start anew for each piece.
    pub(crate) async fn next(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        let piece = match self.end {
            Some(end) if self.offset >= end => None,
            Some(_) => self.connection.retrying_hedged(|_| self.attempt()).await?,
            // No hedging for a log, which is silent while its command prints nothing.
            None => self.connection.retrying(|| self.attempt()).await?,
        };
        self.offset += piece.as_ref().map_or(0, Vec::len) as i64;
        Ok(piece)
    }

    async fn attempt(&self) -> anyhow::Result<Option<Vec<u8>>> {
        let failed = |status: Status| match status.code() {
            Code::NotFound => NotFound(status.message().to_owned()).into(),
            _ => self.connection.error(status),
        };
        let open = bbb_sync::lock(&self.stream).take();
        let mut stream = match open {
            Some(stream) => stream,
            None => {
                let request = self.connection.request(ReadRequest {
                    resource_name: self.resource_name.clone(),
                    read_offset: self.offset,
                    read_limit: self.end.map_or(0, |end| end - self.offset),
                });
                let mut client = ByteStreamClient::new(self.connection.channel.clone());
                client.read(request).await.map_err(failed)?.into_inner()
            }
        };
        let piece = stream.message().await.map_err(failed)?;
        if piece.is_none() && self.end.is_some() {
            return Err(CallError::Unavailable("the stream ended early".into()).into());
        }
        *bbb_sync::lock(&self.stream) = Some(stream);
        Ok(piece.map(|piece| piece.data))
    }
}
