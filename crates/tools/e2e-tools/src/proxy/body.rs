//! The HTTP body that the S3 proxy forwards. It counts its bytes, and can corrupt or truncate them.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;

use super::state::ProxyState;

/// The error that aborts a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConnectionCut;

impl std::fmt::Display for ConnectionCut {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the connection was cut on purpose")
    }
}

impl std::error::Error for ConnectionCut {}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Damage {
    /// Flips the lowest bit of the byte at this offset.
    FlipAt(u64),
    /// The connection ends before the byte at this offset.
    CutAt(u64),
}

#[derive(Debug)]
pub(super) struct ProxiedBody {
    body: Incoming,
    /// The number of bytes forwarded so far.
    position: u64,
    damage: Option<Damage>,
    /// Whether hyper had its turn to flush the bytes before a `Damage::CutAt`.
    has_flushed: bool,
    /// The name of the byte counter.
    counted_as: &'static str,
    state: Arc<ProxyState>,
}

impl ProxiedBody {
    pub(super) const fn new(
        body: Incoming,
        counted_as: &'static str,
        state: Arc<ProxyState>,
    ) -> Self {
        Self { body, position: 0, damage: None, has_flushed: false, counted_as, state }
    }

    pub(super) fn damaged(self, damage: Option<Damage>) -> Self {
        Self { damage, ..self }
    }

    fn pass(&mut self, data: Bytes) -> Result<Bytes, ConnectionCut> {
        if self.state.outage() {
            return Err(ConnectionCut);
        }
        let begin = self.position;
        self.position += data.len() as u64;
        let index_in_chunk =
            |at: u64| (at >= begin && at < self.position).then(|| (at - begin) as usize);
        let data = match self.damage {
            Some(Damage::FlipAt(at)) if let Some(index) = index_in_chunk(at) => {
                let mut bytes = data.to_vec();
                bytes[index] ^= 1;
                bytes.into()
            }
            Some(Damage::CutAt(at)) if at == begin => return Err(ConnectionCut),
            // Send the bytes before the cut. A later poll aborts the connection.
            Some(Damage::CutAt(at)) if let Some(index) = index_in_chunk(at) => {
                self.position = at;
                data.slice(..index)
            }
            _ => data,
        };
        self.state.count(self.counted_as, data.len() as u64);
        Ok(data)
    }
}

impl Body for ProxiedBody {
    type Data = Bytes;
    type Error = ConnectionCut;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, ConnectionCut>>> {
        if self.position > 0 && self.damage == Some(Damage::CutAt(self.position)) {
            if std::mem::replace(&mut self.has_flushed, true) {
                return Poll::Ready(Some(Err(ConnectionCut)));
            }
            // Yield once, so that hyper flushes the bytes before the cut.
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Pin::new(&mut self.body).poll_frame(context).map(|frame| {
            Some(match frame? {
                Ok(frame) => match frame.into_data() {
                    Ok(data) => self.pass(data).map(Frame::data),
                    Err(trailers) => Ok(trailers),
                },
                Err(_) => Err(ConnectionCut),
            })
        })
    }

    fn is_end_stream(&self) -> bool {
        self.damage.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
