//! Makes a node behave like release 0.5.0 towards its peers, by dropping from their introductions
//! the fields that it did not have. It then announces no pending entry, and asks every writer.

use bytes::{BufMut as _, Bytes, BytesMut};
use http_body_util::{BodyExt as _, Full};
use prost::Message;
use tonic::body::Body;

/// A gRPC message follows a flag and its length.
const PREFIX_BYTES: usize = 5;

/// The fields of `IntroduceRequest` in that release. Its response had the first two.
#[derive(Message)]
struct Introduction {
    #[prost(bytes = "bytes", optional, tag = 1)]
    introduction: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = 2)]
    properties: Option<Bytes>,
    #[prost(uint32, tag = 3)]
    longest_pause_s: u32,
}

/// Takes the body of a request or of a response. Returns `None` if it breaks off.
pub(crate) async fn without_new_fields(body: Body) -> Option<Body> {
    let whole = body.collect().await.ok()?;
    let trailers = whole.trailers().cloned().map(Ok);
    let mut framed = BytesMut::new();
    // An error has no message.
    if let Some(message) = whole.to_bytes().get(PREFIX_BYTES..) {
        let message = Introduction::decode(message).ok()?.encode_to_vec();
        framed.put_u8(0);
        framed.put_u32(message.len() as u32);
        framed.extend(message);
    }
    Some(Body::new(Full::new(framed.freeze()).with_trailers(std::future::ready(trailers))))
}
