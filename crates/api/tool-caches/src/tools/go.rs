//! The node's side of the command `gocacheprog`: it looks up and stores batches of Go's action ids.
//! An entry may be replaced. The command moves the outputs, which are blobs, by gRPC.

use std::time::Duration;

use axum::{
    Json,
    response::{IntoResponse as _, Response},
};
use bbb_access::Rights;
use bbb_tool_wire::{
    WireDigest,
    go::{MAX_BATCH, Output},
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::{Method, StatusCode};

use crate::{
    context::RequestContext,
    entry::Entry,
    error::{Error, Result},
    outage::as_fault,
    setup::Setup,
    tool::Tool,
};

pub(super) static TOOL: Tool = Tool {
    name: bbb_tool_wire::go::TOOL,
    title: "Go",
    setup,
    serve: |context| Box::pin(serve(context)),
    unavailable: as_fault,
};

const MAX_ID_BYTES: usize = 256;

async fn serve(context: &mut RequestContext<'_>) -> Result<Response> {
    match (&context.head.method, context.key) {
        (&Method::POST, "lookup") => look_up(context).await,
        (&Method::POST, "store") => store(context).await,
        (&Method::DELETE, action) => context.remove(action).await,
        _ => Err(Error::NoRoute),
    }
}

async fn look_up(context: &mut RequestContext<'_>) -> Result<Response> {
    let actions: Vec<String> = context.json().await?;
    check(actions.len(), &actions)?;
    let lookups: Vec<_> = actions.iter().map(|action| context.find(action)).collect();
    let entries: Vec<_> = stream::iter(lookups).buffered(MAX_BATCH).try_collect().await?;
    let output = |(action, entry): (String, Option<Entry>)| {
        context.counts.lookup(entry.as_ref().map(|entry| entry.build_time));
        let Entry { digest, metadata, build_time, made_at_ns, .. } = entry?;
        context.counts.read_bytes += digest.size_bytes();
        let made_in_us = build_time.as_micros() as u64;
        Some(Output { action, blob: WireDigest::of(digest), id: metadata, made_in_us, made_at_ns })
    };
    Ok(Json(actions.into_iter().zip(entries).map(output).collect::<Vec<_>>()).into_response())
}

async fn store(context: &mut RequestContext<'_>) -> Result<Response> {
    context.require(Rights::UPLOAD)?;
    let outputs: Vec<Output> = context.json().await?;
    check(outputs.len(), outputs.iter().flat_map(|output| [&output.action, &output.id]))?;
    let mut writes = Vec::new();
    let mut size_bytes = 0;
    for Output { action, blob, id, made_in_us, made_at_ns } in outputs {
        let digest = blob.digest().map_err(|error| Error::Invalid(error.to_string()))?;
        size_bytes += digest.size_bytes();
        let build_time = Duration::from_micros(made_in_us);
        let entry = Entry { metadata: id, made_at_ns, ..Entry::blob(digest, build_time) };
        writes.push(context.write(&action, entry));
    }
    context.counts.uploads += futures::future::try_join_all(writes).await?.len() as u64;
    context.counts.written_bytes += size_bytes;
    Ok(StatusCode::OK.into_response())
}

fn check<'a>(count: usize, ids: impl IntoIterator<Item = &'a String>) -> Result<()> {
    if count > MAX_BATCH || ids.into_iter().any(|id| id.len() > MAX_ID_BYTES) {
        let limits =
            format!("a batch may have {MAX_BATCH} actions, and an id {MAX_ID_BYTES} bytes");
        return Err(Error::Invalid(limits));
    }
    Ok(())
}

fn setup(setup: &Setup) -> String {
    let token = setup.if_token("# It uses BBB_TOKEN, or the token of `buildbuildbuild login`.\n");
    let flags = setup.flags().chars().fold(String::new(), |mut quoted, character| {
        quoted.extend("$`\"\\".contains(character).then_some('\\'));
        quoted.push(character);
        quoted
    });
    format!(
        r#"# Go 1.24 or later. Without its own cache folder, it ignores `go clean -testcache`.
mkdir -p "$(go env GOCACHE)"
{token}export GOCACHEPROG="buildbuildbuild gocacheprog {flags}"
"#
    )
}
