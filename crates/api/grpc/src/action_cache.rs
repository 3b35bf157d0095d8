//! The `ActionCache` service: reads and writes action results, and inlines outputs on request.
//!
//! The underlying action cache checks that all blobs of a result exist.

use std::sync::Arc;

use axum::{Router, routing::any};
use bbb_access::{Caller, Credential, Rights};
use bbb_port::client;
use bbb_reapi::{
    Invalid, MAX_RESULT_BYTES, RequestMetadata, accept_result, parts,
    proto::reapi::{GetActionResultRequest, UpdateActionResultRequest},
};
use bbb_store::{ActionResult, Provenance};
use bbb_telemetry::Client;
use bytes::Bytes;
use prost::Message as _;
use tonic::Status;

use crate::{
    ServiceContext, caller,
    context::{check_decoded_size, instance, request_digest, undecodable},
    inline::{InlineHints, Inlining},
    status::{IntoStatus as _, not_found, permission_denied},
    wire::{Message, Request, RequestReader, Response},
};

/// The full name of the service, as in the paths of its methods.
pub const NAME: &str = "build.bazel.remote.execution.v2.ActionCache";

/// gRPC's default limit for a response. A client with that limit would take a longer echo of its
/// result for a failed upload, and repeat the upload.
const MAX_ECHOED_BYTES: usize = 4 << 20;

/// The routes of the service. Without `client_results` clients may read results but not write any.
pub fn routes(context: ServiceContext, client_results: bool) -> Router {
    let wire = RequestReader::new(context.wire.budget().clone(), MAX_RESULT_BYTES);
    let writer = Arc::new(ServiceContext { wire, ..context.clone() });
    let reader = Arc::new(context);
    Router::new()
        .route(
            &format!("/{NAME}/GetActionResult"),
            any(move |request| async move { get(&reader, request).await }),
        )
        .route(
            &format!("/{NAME}/UpdateActionResult"),
            any(move |request| async move { update(&writer, client_results, request).await }),
        )
}

async fn get(context: &ServiceContext, request: Request) -> Response {
    let caller = caller::of(request.extensions());
    let metadata = context.metadata(&request);
    let client = client::of(request.headers(), request.extensions());
    context
        .unary(request, async |message| look_up(context, &caller, metadata, client, message).await)
        .await
}

async fn look_up(
    context: &ServiceContext,
    caller: &Caller,
    metadata: RequestMetadata,
    client: Client,
    message: Bytes,
) -> Result<Message, Status> {
    check_decoded_size(parts::GET_ACTION_RESULT, &message)?;
    let request = GetActionResultRequest::decode(message).map_err(undecodable)?;
    let action =
        request_digest(request.digest_function, "action_digest", request.action_digest.as_ref())?;
    let instance = instance(&request.instance_name)?;
    let stores = context.stores(caller, &instance)?;
    let scope = caller.scope_name(&instance);
    let tracked =
        context.tracker.request(instance, action, metadata, client).by(caller.name(), scope);
    let load =
        || async { stores.action_cache.get(action).await.map_err(|error| error.into_status()) };
    let cache_miss = || not_found(format!("no cached result for action {action}"));
    let hints = InlineHints {
        stdout: request.inline_stdout,
        stderr: request.inline_stderr,
        small_streams: false,
        files: request.inline_output_files,
    };
    let inlining = Inlining::new(&stores.cas, action.function(), hints);
    let found = load().await?;
    context.tracker.looked_up(tracked, found.as_deref());
    let mut result = found.ok_or_else(cache_miss)?;
    let inlined_bytes = inlining.as_ref().map_or(0, |inlining| inlining.added_bytes(&result));
    let reply_bytes = result.encoded_len() as u64 + inlined_bytes;
    let memory = match context.replies.try_reserve_reply(reply_bytes) {
        Some(memory) => memory,
        None => {
            // Free the result during the wait and load it again, because waiting calls must not
            // hold unreserved memory.
            drop(result);
            let memory = context.replies.reserve(reply_bytes).await?;
            result = load().await?.ok_or_else(cache_miss)?;
            memory
        }
    };
    // Only other nodes may see who wrote the result.
    if caller.credential() != Credential::Node {
        Provenance::remove(Arc::make_mut(&mut result));
    }
    if let Some(inlining) = inlining.filter(|_| inlined_bytes > 0) {
        inlining.fill(Arc::make_mut(&mut result)).await;
    }
    Ok(Message::encoded(memory.holding(result.encode_to_vec())))
}

async fn update(context: &ServiceContext, client_results: bool, request: Request) -> Response {
    let caller = caller::of(request.extensions());
    let metadata = context.metadata(&request);
    let client = client::of(request.headers(), request.extensions());
    context
        .unary(request, async |message| {
            if client_results {
                store(context, &caller, metadata, client, message).await
            } else {
                Err(permission_denied(
                    "this server accepts results only from its workers (--client_results=false)",
                ))
            }
        })
        .await
}

async fn store(
    context: &ServiceContext,
    caller: &Caller,
    metadata: RequestMetadata,
    client: Client,
    message: Bytes,
) -> Result<Message, Status> {
    parts::check_result(parts::UPDATE_ACTION_RESULT, &message).map_err(Invalid::into_status)?;
    let request = UpdateActionResultRequest::decode(message).map_err(undecodable)?;
    let action =
        request_digest(request.digest_function, "action_digest", request.action_digest.as_ref())?;
    let mut result = request
        .action_result
        .ok_or_else(|| Invalid::new("action_result", "is not set").into_status())?;
    accept_result(action.function(), &mut result)
        .map_err(|error| error.within("action_result").into_status())?;
    let instance = instance(&request.instance_name)?;
    let stores = context.gate.stores_for(caller, &instance, Rights::UPLOAD);
    let stores = stores.map_err(|error| error.into_status())?;
    let tracked = context.tracker.request(instance.clone(), action, metadata, client);
    let tracked = tracked.by(caller.name(), caller.scope_name(&instance));
    let response = if result.encoded_len() <= MAX_ECHOED_BYTES {
        context.reply(&result).await?
    } else {
        context.reply(&ActionResult { exit_code: result.exit_code, ..Default::default() }).await?
    };
    let invocation = &tracked.metadata().invocation;
    context.gate.attach_provenance(
        caller,
        &instance,
        invocation,
        /* may_replace */ true,
        &mut result,
    );
    let upload = context.tracker.upload(tracked, &result);
    stores.action_cache.put(action, result).await.map_err(|error| error.into_status())?;
    if let Some(upload) = upload {
        upload.stored();
    }
    Ok(response)
}
