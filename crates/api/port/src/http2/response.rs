//! Sends the response of an HTTP/2 call, and drops the call as soon as the client resets it.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    task::Poll,
    time::SystemTime,
};

use bytes::Bytes;
use h2::{Reason, SendStream, server::SendResponse};
use http::{
    HeaderMap, HeaderValue, Response,
    header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, DATE},
};
use http_body::{Body, Frame};

/// An extension of a response whose body gets its data by reading it. The port then polls the body
/// only once the client can take data, so that a stalled download holds none.
#[derive(Clone, Copy, Debug)]
pub struct ReadOnDemand;

/// After a piece of this size, the next is read while that one is sent. A body makes such pieces
/// only while it has memory to spare.
const READ_AHEAD_FROM_BYTES: usize = 128 << 10;

pub(super) async fn send<B>(
    mut reply: SendResponse<Bytes>,
    response: impl Future<Output = Response<B>>,
) where
    B: Body<Data = Bytes, Error = axum::Error> + Unpin,
{
    let sent = async {
        let mut response = pin!(response);
        let response = poll_fn(|context| match response.as_mut().poll(context) {
            Poll::Ready(response) => Poll::Ready(Ok(response)),
            Poll::Pending => as_error(reply.poll_reset(context)),
        });
        let (mut head, body) = response.await?.into_parts();
        complete_headers(&mut head.headers, &body);
        let is_empty = body.is_end_stream();
        let is_on_demand = head.extensions.get::<ReadOnDemand>().is_some();
        let stream = reply.send_response(Response::from_parts(head, ()), is_empty)?;
        if is_empty { Ok(()) } else { send_body(stream, body, is_on_demand).await }
    };
    if let Err(error) = sent.await {
        tracing::debug!(%error, "A response was interrupted");
        reply.send_reset(Reason::INTERNAL_ERROR);
    }
}

fn complete_headers(headers: &mut HeaderMap, body: &impl Body) {
    // It is meant for HTTP/1, and HTTP/2 forbids it.
    headers.remove(CONNECTION);
    if headers.get(CONTENT_TYPE).is_some_and(|it| it.as_bytes().starts_with(b"application/grpc")) {
        return;
    }
    if let Some(length) = body.size_hint().exact().filter(|_| !body.is_end_stream()) {
        headers.entry(CONTENT_LENGTH).or_insert(length.into());
    }
    if let Ok(date) = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now())) {
        headers.insert(DATE, date);
    }
}

async fn send_body<B>(
    mut stream: SendStream<Bytes>,
    mut body: B,
    is_on_demand: bool,
) -> Result<(), h2::Error>
where
    B: Body<Data = Bytes, Error = axum::Error> + Unpin,
{
    let mut last_bytes = 0;
    loop {
        if is_on_demand && last_bytes < READ_AHEAD_FROM_BYTES {
            wait_for_room(&mut stream).await?;
        }
        let frame = poll_fn(|context| match Pin::new(&mut body).poll_frame(context) {
            Poll::Ready(frame) => Poll::Ready(Ok(frame)),
            Poll::Pending => as_error(stream.poll_reset(context)),
        });
        let frame = frame.await?.transpose().map_err(|error| {
            tracing::debug!(%error, "The body of a response has failed");
            Reason::INTERNAL_ERROR
        })?;
        match frame.map(Frame::into_data) {
            Some(Ok(data)) => {
                if !data.is_empty() {
                    wait_for_room(&mut stream).await?;
                }
                last_bytes = data.len();
                let is_last = body.is_end_stream();
                stream.send_data(data, is_last)?;
                if is_last {
                    return Ok(());
                }
            }
            Some(Err(frame)) => {
                return stream.send_trailers(frame.into_trailers().unwrap_or_default());
            }
            None => return stream.send_data(Bytes::new(), /* end_of_stream */ true),
        }
    }
}

/// h2 buffers whatever it is given. So a piece waits until the client can take its first byte.
async fn wait_for_room(stream: &mut SendStream<Bytes>) -> Result<(), h2::Error> {
    stream.reserve_capacity(1);
    while stream.capacity() == 0 {
        poll_fn(|context| stream.poll_capacity(context)).await.ok_or(Reason::CANCEL)??;
    }
    Ok(())
}

fn as_error<T>(reset: Poll<Result<Reason, h2::Error>>) -> Poll<Result<T, h2::Error>> {
    reset.map(|reason| Err(reason?.into()))
}
