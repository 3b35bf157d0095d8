//! Builds the HTTP response of a gRPC call from one message, a stream of messages, or an error
//! status.

use futures::{Stream, StreamExt as _};
use http::{HeaderValue, header};
use tokio::time::Instant;
use tonic::Status;

use super::{
    body::{StreamingBody, UnaryBody},
    message::Message,
};

/// A response as the router takes it.
pub type Response = http::Response<axum::body::Body>;

/// The response with one message.
pub fn unary(message: Message) -> Response {
    response(axum::body::Body::new(UnaryBody::new(message)))
}

/// The response with a stream of messages.
pub fn streaming(
    messages: impl Stream<Item = Result<Message, Status>> + Send + 'static,
    deadline: Option<Instant>,
) -> Response {
    response(axum::body::Body::new(StreamingBody::new(messages.boxed(), deadline)))
}

/// A response with only an error status.
pub fn refuse(status: Status) -> Response {
    status.into_http()
}

fn response(body: axum::body::Body) -> Response {
    let mut response = Response::new(body);
    let content_type = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}
