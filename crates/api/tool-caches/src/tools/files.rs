//! The node's side of the commands `cache save` and `cache restore`. A key names a tree, and may be saved again. The
//! commands move the tree's blobs by gRPC.
//!
//! No store can list keys. So a save also writes an entry for each prefix of its key that ends in a separator, and a
//! fallback is one lookup that finds the latest save.

use axum::{
    Json,
    response::{IntoResponse as _, Response},
};
use bbb_access::Rights;
use bbb_digest::{Digest, Function};
use futures::future::try_join_all;
use http::Method;
use serde::{Deserialize, Serialize};

use crate::{
    call::Call,
    entry::{Entry, record_name},
    error::{Error, Result},
    setup::Setup,
    tools::Tool,
};

pub(super) static TOOL: Tool =
    Tool { name: "files", title: "Any CI job", setup, serve: |call| Box::pin(serve(call)) };

const SEPARATORS: [char; 3] = ['-', '/', ':'];
/// The most prefixes of a key, and the most fallbacks of a restore.
const MAX_PREFIXES: usize = 16;
const MAX_KEY_BYTES: usize = 512;
const MAX_NOTE_BYTES: usize = 64 << 10;

/// What `POST save` takes and `POST restore` returns.
#[derive(Deserialize, Serialize)]
struct Saved {
    key: String,
    /// The digest of the root `Directory`.
    hash: String,
    size: i64,
    paths: Vec<String>,
    /// The size of all files.
    content_bytes: u64,
}

#[derive(Deserialize)]
struct Wanted {
    key: String,
    fallbacks: Vec<String>,
}

async fn serve(call: &mut Call<'_>) -> Result<Response> {
    match (&call.head.method, call.key) {
        (&Method::POST, "save") => save(call).await,
        (&Method::POST, "restore") => restore(call).await,
        _ => Err(Error::NoRoute),
    }
}

async fn save(call: &mut Call<'_>) -> Result<Response> {
    call.require(Rights::UPLOAD)?;
    let saved: Saved = call.json().await?;
    let key = &saved.key;
    let prefixes: Vec<_> = key.match_indices(SEPARATORS).map(|(at, _)| &key[..=at]).collect();
    let note = serde_json::to_string(&saved).unwrap_or_default();
    if !(1..=MAX_KEY_BYTES).contains(&key.len())
        || prefixes.len() > MAX_PREFIXES
        || note.len() > MAX_NOTE_BYTES
    {
        return Err(Error::Invalid(format!(
            "a key has 1 to {MAX_KEY_BYTES} bytes and at most {MAX_PREFIXES} of {SEPARATORS:?}; \
             the paths have at most {MAX_NOTE_BYTES} bytes"
        )));
    }
    let root = Digest::parse(Function::Sha256, &saved.hash, saved.size);
    let root = root.map_err(|error| Error::Invalid(error.to_string()))?;
    let name = format!("key/{key}");
    let made_in = call.time_since_miss(record_name(&TOOL, &name).key());
    let entry = Entry { digest: root, is_tree: true, made_in, note };
    let response = call.store(&name, entry.clone()).await?;
    call.counts.written_bytes += saved.content_bytes;
    let alias = |prefix| call.write(&format!("prefix/{prefix}"), entry.clone());
    let aliases: Vec<_> = prefixes.into_iter().map(alias).collect();
    try_join_all(aliases).await?;
    Ok(response)
}

/// Returns `null` for a miss, so that the command can tell one from a node without this route.
async fn restore(call: &mut Call<'_>) -> Result<Response> {
    let Wanted { key, fallbacks } = call.json().await?;
    if fallbacks.len() > MAX_PREFIXES || !fallbacks.iter().all(|it| it.ends_with(SEPARATORS)) {
        return Err(Error::Invalid(format!(
            "give at most {MAX_PREFIXES} fallbacks, each of which ends in one of {SEPARATORS:?}"
        )));
    }
    let name = format!("key/{key}");
    let mut found = call.find(&name).await?;
    match &found {
        Some(entry) => call.counts.lookup(Some(entry.made_in)),
        None => call.missed(record_name(&TOOL, &name).key()),
    }
    for prefix in fallbacks {
        if found.is_none() {
            found = call.find(&format!("prefix/{prefix}")).await?;
        }
    }
    let saved = found.and_then(|entry| serde_json::from_str::<Saved>(&entry.note).ok());
    call.counts.read_bytes += saved.as_ref().map_or(0, |saved| saved.content_bytes);
    Ok(Json(saved).into_response())
}

fn setup(setup: &Setup) -> String {
    let token = setup.if_token("# These use the token of `buildbuildbuild login`, or --header.\n");
    let flags = setup.flags();
    format!(
        "{token}key=npm-$(git hash-object package-lock.json)
buildbuildbuild cache restore {flags} \"$key\" --fallback=npm-
npm install
buildbuildbuild cache save {flags} \"$key\" node_modules
"
    )
}
