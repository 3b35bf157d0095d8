//! The tonic server of the `Execution` service. The generated one gives each call a buffer of
//! 8 KiB, which would be half of the memory of a waiting action.

use std::{
    convert::Infallible,
    marker::PhantomData,
    sync::Arc,
    task::{Context, Poll},
};

use bbb_reapi::proto::reapi::execution_server::{Execution as _, SERVICE_NAME};
use futures::future::BoxFuture;
use http::{Request, Response};
use prost::Message;
use tonic::{
    body::Body,
    codec::{BufferSettings, Codec},
    server::{Grpc, NamedService},
};
use tonic_prost::{ProstDecoder, ProstEncoder};
use tower::{Service, service_fn};

use super::Execution;
use crate::status;

/// The maximum request size in bytes. Only `inline_output_files` can make a request large.
const MAX_REQUEST_BYTES: usize = 1 << 20;
/// The initial size of a call's buffers. The state of a queued action fits.
const BUFFER_BYTES: usize = 384;
/// tonic's default for how much of a stream it encodes at once.
const YIELD_BYTES: usize = 32 << 10;

/// Serves `Execute` and `WaitExecution`.
#[derive(Clone)]
pub struct ExecutionServer(pub(super) Arc<Execution>);

impl NamedService for ExecutionServer {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<Request<Body>> for ExecutionServer {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let execution = Arc::clone(&self.0);
        Box::pin(async move {
            Ok(match request.uri().path().splitn(3, '/').last() {
                Some("Execute") => {
                    let execute = service_fn(move |request| {
                        let execution = Arc::clone(&execution);
                        async move { execution.execute(request).await }
                    });
                    grpc().server_streaming(execute, request).await
                }
                Some("WaitExecution") => {
                    let wait = service_fn(move |request| {
                        let execution = Arc::clone(&execution);
                        async move { execution.wait_execution(request).await }
                    });
                    grpc().server_streaming(wait, request).await
                }
                _ => status::unimplemented(format!("unknown method {}", request.uri().path()))
                    .into_http(),
            })
        })
    }
}

fn grpc<Out, In>() -> Grpc<SmallBuffers<Out, In>>
where
    SmallBuffers<Out, In>: Codec,
{
    Grpc::new(SmallBuffers(PhantomData)).max_decoding_message_size(MAX_REQUEST_BYTES)
}

struct SmallBuffers<Out, In>(PhantomData<(Out, In)>);

impl<Out: Message + 'static, In: Message + Default + 'static> Codec for SmallBuffers<Out, In> {
    type Encode = Out;
    type Decode = In;
    type Encoder = ProstEncoder<Out>;
    type Decoder = ProstDecoder<In>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::new(BUFFER_BYTES, YIELD_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::new(BUFFER_BYTES, YIELD_BYTES))
    }
}
