//! The `ActionCache` service: reads and writes action results, and inlines outputs on request.
//!
//! The underlying action cache checks that all blobs of a result exist.

use std::sync::Arc;

use axum::{Router, routing::any};
use bbb_access::{Caller, Credential, Rights};
use bbb_digest::{Digest, Function};
use bbb_port::client;
use bbb_reapi::{
    Invalid, OutputPath, RequestMetadata, parts,
    proto::reapi::{self, ActionResult, GetActionResultRequest, UpdateActionResultRequest},
    requested_function, required_digest,
};
use bbb_store::Provenance;
use bbb_telemetry::Client;
use bytes::Bytes;
use prost::Message as _;
use tonic::Status;

use crate::{
    ServiceContext, caller,
    context::{check_parts, instance, undecodable},
    inline::{InlineHints, Inlining},
    status::{IntoStatus as _, not_found, permission_denied},
    wire::{Message, Request, Response},
};

/// The full name of the service, as in the paths of its methods.
pub const NAME: &str = "build.bazel.remote.execution.v2.ActionCache";

/// The routes of the service. Without `client_results` clients may read results but not write any.
pub fn routes(context: ServiceContext, client_results: bool) -> Router {
    let reader = Arc::new(context);
    let writer = Arc::clone(&reader);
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
    check_parts(parts::GET_ACTION_RESULT, &message)?;
    let request = GetActionResultRequest::decode(message).map_err(undecodable)?;
    let action = action(request.digest_function, request.action_digest.as_ref())
        .map_err(|error| error.into_status())?;
    let instance = instance(&request.instance_name)?;
    let stores = context.stores(caller, &instance)?;
    let scope = caller.scope_name(&instance);
    let tracked =
        context.tracker.request(instance, action, metadata, client).by(caller.name(), scope);
    let load =
        || async { stores.action_cache.get(action).await.map_err(|error| error.into_status()) };
    let unknown = || not_found(format!("no cached result for action {action}"));
    let hints = InlineHints {
        stdout: request.inline_stdout,
        stderr: request.inline_stderr,
        files: request.inline_output_files,
    };
    let inlining = Inlining::new(&stores.cas, action.function(), hints);
    let found = load().await?;
    context.tracker.looked_up(tracked, found.as_deref());
    let mut result = found.ok_or_else(unknown)?;
    let inlined_bytes = inlining.as_ref().map_or(0, |inlining| inlining.added_bytes(&result));
    let reply_bytes = result.encoded_len() as u64 + inlined_bytes;
    let memory = match context.replies.try_reserve_reply(reply_bytes) {
        Some(memory) => memory,
        None => {
            // A waiting call must not hold the memory that it waits for.
            drop(result);
            let memory = context.replies.reserve(reply_bytes).await?;
            result = load().await?.ok_or_else(unknown)?;
            memory
        }
    };
    if caller.credential() != Credential::Node {
        Provenance::remove(Arc::make_mut(&mut result));
    }
    if let Some(inlining) = inlining.filter(|_| inlined_bytes > 0) {
        inlining.fill(Arc::make_mut(&mut result)).await;
    }
    Ok(Message::encoded(memory.holding(result.encode_to_vec())))
}

fn action(code: i32, wire: Option<&reapi::Digest>) -> Result<Digest, Invalid> {
    let function = requested_function(code, wire)?;
    required_digest(function, "action_digest", wire)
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
    check_parts(parts::UPDATE_ACTION_RESULT, &message)?;
    let request = UpdateActionResultRequest::decode(message).map_err(undecodable)?;
    let action = action(request.digest_function, request.action_digest.as_ref())
        .map_err(|error| error.into_status())?;
    let mut result = request
        .action_result
        .ok_or_else(|| Invalid::new("action_result", "is not set").into_status())?;
    restore_dot_targets(&mut result);
    check(action.function(), &result)
        .map_err(|error| error.within("action_result").into_status())?;
    let instance = instance(&request.instance_name)?;
    let stores = context.gate.stores_for(caller, &instance, Rights::UPLOAD);
    let stores = stores.map_err(|error| error.into_status())?;
    let tracked = context.tracker.request(instance.clone(), action, metadata, client);
    let tracked = tracked.by(caller.name(), caller.scope_name(&instance));
    let response = context.reply(&result).await?;
    context.gate.attest(caller, &instance, &tracked.metadata().invocation, &mut result);
    let upload = context.tracker.upload(tracked, &result);
    stores.action_cache.put(action, result).await.map_err(|error| error.into_status())?;
    if let Some(upload) = upload {
        upload.stored();
    }
    Ok(response)
}

/// Bazel normalizes the symlink target `.` to the empty string, which no file system accepts.
#[allow(deprecated)]
fn restore_dot_targets(result: &mut ActionResult) {
    let links = (result.output_symlinks.iter_mut())
        .chain(&mut result.output_file_symlinks)
        .chain(&mut result.output_directory_symlinks);
    links.filter(|link| link.target.is_empty()).for_each(|link| link.target.push('.'));
}

/// Checks every path and digest of a result.
// The deprecated fields are what Bazel up to 6 sends.
#[allow(deprecated)]
fn check(function: Function, result: &ActionResult) -> Result<(), Invalid> {
    for (index, file) in result.output_files.iter().enumerate() {
        let at = format!("output_files[{index}]");
        check_path(&file.path, false).map_err(|error| error.within(&at))?;
        required_digest(function, "digest", file.digest.as_ref())
            .map_err(|error| error.within(&at))?;
    }
    for (index, directory) in result.output_directories.iter().enumerate() {
        let at = format!("output_directories[{index}]");
        check_path(&directory.path, true).map_err(|error| error.within(&at))?;
        let tree = directory.tree_digest.as_ref();
        let root = directory.root_directory_digest.as_ref();
        if tree.is_some() || root.is_none() {
            required_digest(function, "tree_digest", tree).map_err(|error| error.within(&at))?;
        }
        if root.is_some() {
            required_digest(function, "root_directory_digest", root)
                .map_err(|error| error.within(&at))?;
        }
    }
    for (field, links) in [
        ("output_symlinks", &result.output_symlinks),
        ("output_file_symlinks", &result.output_file_symlinks),
        ("output_directory_symlinks", &result.output_directory_symlinks),
    ] {
        for (index, link) in links.iter().enumerate() {
            let at = format!("{field}[{index}]");
            check_path(&link.path, false).map_err(|error| error.within(&at))?;
            if link.target.contains('\0') {
                return Err(Invalid::new("target", "contains NUL").within(&at));
            }
        }
    }
    for (field, digest) in
        [("stdout_digest", &result.stdout_digest), ("stderr_digest", &result.stderr_digest)]
    {
        if digest.is_some() {
            required_digest(function, field, digest.as_ref())?;
        }
    }
    Ok(())
}

/// Accepts the paths that `Execute` accepts as outputs. They are relative to the action's working directory, which a
/// result does not state, so it is assumed to be deep enough for every `..`.
fn check_path(path: &str, may_be_empty: bool) -> Result<(), Invalid> {
    if path.is_empty() && !may_be_empty {
        return Err(Invalid::new("path", "is empty"));
    }
    let depth = path.split('/').filter(|segment| *segment == "..").count();
    let working_directory = OutputPath::new(&vec!["_"; depth].join("/"))?;
    OutputPath::resolve(&working_directory, path).map(drop)
}
