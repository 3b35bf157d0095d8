//! Bazel's HTTP cache, as bazel-remote serves it: `ac/HASH` is an action result, and `cas/HASH` a
//! blob.
//!
//! HTTP shares its results and blobs with gRPC, but its keys lack the digest's size. The size is
//! looked up in the index of the disk or the bucket. That also works for an action, because Bazel
//! uploads the `Action` as a blob before its result. A result without that blob gets a separate
//! key, which only HTTP finds.

use std::{sync::Arc, time::Duration};

use axum::response::{IntoResponse as _, Response};
use bbb_access::{Operation, Rights};
use bbb_digest::{Digest, Function};
use bbb_reapi::{accept_result, parts, timestamp};
use bbb_store::{ActionResult, Provenance, WithOffline};
use http::{Method, StatusCode, header};
use prost::Message as _;

use crate::{
    context::RequestContext,
    download::as_attachment,
    entry::record_name,
    error::{Error, Result},
    outage::as_miss,
    settings::Settings,
    setup::Setup,
    tool::Tool,
};

pub(super) static TOOL: Tool = Tool {
    name: "bazel",
    title: "Bazel over HTTP",
    setup,
    serve: |context| Box::pin(serve(context)),
    unavailable: as_miss,
};

async fn serve(context: &mut RequestContext<'_>) -> Result<Response> {
    let (kind, hash) = context.key.split_once('/').ok_or(Error::NoRoute)?;
    // The size is unknown, so 1 is a placeholder.
    let hash = Digest::parse(Function::Sha256, hash, 1).map_err(|_| Error::NoRoute)?;
    match (kind, &context.head.method) {
        ("ac", &Method::GET | &Method::HEAD) => get_result(context, hash).await,
        ("ac", &Method::PUT) => put_result(context, hash).await,
        ("ac", &Method::DELETE) => {
            let action = find_digest(context, hash).await?;
            // The result of an execution without network access has a key of its own.
            let grpc_keys = action.into_iter().flat_map(|it| [it, WithOffline::key(it)]);
            let keys: Vec<_> =
                grpc_keys.chain([record_name(TOOL.name, context.key).key()]).collect();
            context.remove_results(&keys).await
        }
        ("cas", &Method::GET | &Method::HEAD) => {
            let digest = find_digest(context, hash).await?.ok_or(Error::Missing)?;
            let is_head = context.head.method == Method::HEAD;
            if is_head && !exists(context, digest).await? {
                return Err(Error::Missing);
            }
            context.send(digest).await
        }
        ("cas", &Method::PUT) => {
            context.require(Rights::STORE_BLOBS)?;
            context.receive(Some(hash)).await?;
            Ok(StatusCode::OK.into_response())
        }
        ("ac", _) => Err(Error::Method("GET, HEAD, PUT, DELETE")),
        ("cas", _) => Err(Error::Method("GET, HEAD, PUT")),
        _ => Err(Error::NoRoute),
    }
}

async fn get_result(context: &mut RequestContext<'_>, hash: Digest) -> Result<Response> {
    let http_only_key = record_name(TOOL.name, context.key).key();
    let mut found = None;
    if let Some(action) = find_digest(context, hash).await? {
        found = context.find_result(action).await?;
        if found.is_some() {
            // Marks the `Action` blob as used, because the result cannot be found without its size.
            exists(context, action).await?;
        }
    }
    if found.is_none() {
        found = context.find_result(http_only_key).await?;
    }
    if context.head.method == Method::GET {
        match &found {
            Some(result) => context.counts.lookup(Some(execution_time(result).unwrap_or_default())),
            None => context.counts.lookup(None),
        }
    }
    let mut result = Arc::unwrap_or_clone(found.ok_or(Error::Missing)?);
    Provenance::remove(&mut result);
    let body = result.encode_to_vec();
    as_attachment(Response::builder().header(header::CONTENT_LENGTH, body.len()), body.into())
}

async fn put_result(context: &mut RequestContext<'_>, hash: Digest) -> Result<Response> {
    context.require(Rights::UPLOAD)?;
    let message = context.message(bbb_reapi::MAX_RESULT_BYTES as u64).await?;
    let invalid = |what: String| Error::Invalid(format!("the body is no ActionResult: {what}"));
    parts::check_result(parts::ACTION_RESULT, &message).map_err(|it| invalid(it.to_string()))?;
    let mut result = ActionResult::decode(&*message).map_err(|it| invalid(it.to_string()))?;
    accept_result(Function::Sha256, &mut result).map_err(|it| invalid(it.to_string()))?;
    let key = find_digest(context, hash)
        .await?
        .unwrap_or_else(|| record_name(TOOL.name, context.key).key());
    context.write_result(key, result, /* may_replace */ true).await?;
    context.counts.uploads += 1;
    Ok(StatusCode::OK.into_response())
}

/// Whether the blob is stored. The check counts as a use, which delays its expiry.
async fn exists(context: &mut RequestContext<'_>, digest: Digest) -> Result<bool> {
    let digests = [digest];
    let missing = context.stores.cas.find_missing(&digests);
    Ok(context.outage.run(Operation::Lookup, missing).await??.is_empty())
}

/// Completes `hash` with the size of the stored or pending blob, if one is known.
async fn find_digest(context: &mut RequestContext<'_>, hash: Digest) -> Result<Option<Digest>> {
    let empty = Digest::empty(Function::Sha256);
    if hash.hash() == empty.hash() {
        return Ok(Some(empty));
    }
    let Settings { disk, pending, .. } = context.settings;
    let instance = &context.instance;
    let index = match (disk.find_by_hash(instance, hash), context.stores.index()) {
        (Ok(None) | Err(_), Some(index)) => index,
        (on_disk, _) => return Ok(on_disk?),
    };
    let outage = context.outage;
    let stored = || async move {
        let found = index.find_by_hash(instance, Function::Sha256, hash.hash());
        Result::Ok(outage.run(Operation::Lookup, found).await??)
    };
    match (stored().await?, pending) {
        // Another node may have finished its write-back since the first lookup, so the index is
        // asked again.
        (None, Some(pending)) => match pending.find(instance, hash).await {
            None => stored().await,
            found => Ok(found),
        },
        (found, _) => Ok(found),
    }
}

fn execution_time(result: &ActionResult) -> Option<Duration> {
    let times = result.execution_metadata.as_ref()?;
    let start = timestamp(times.execution_start_timestamp.as_ref()?).ok()?;
    timestamp(times.execution_completed_timestamp.as_ref()?).ok()?.duration_since(start).ok()
}

fn setup(setup: &Setup) -> String {
    let token = setup.if_token("build --remote_header=x-build-key=TOKEN\n");
    let url = format!("{}{}", setup.origin(), setup.instance_path());
    format!(
        "# In .bazelrc. grpc:// is faster, and has the same results.\nbuild --remote_cache={url}\n{token}\
         # Stops using a cache that is down.\nbuild --experimental_circuit_breaker_strategy=failure\n\
         # Keeps the files that the build then needs.\nbuild --remote_download_outputs=all\n\
         build:no-cluster --remote_cache=\n"
    )
}
