//! The node's side of the commands `cache save` and `cache restore`. A key and a set of paths name
//! a tree, and may be saved again. The commands move the tree's blobs by gRPC.
//!
//! No store can list keys. So a save is stored under each name that a restore may ask for:
//!
//! | name | the latest save |
//! |---|---|
//! | `key/KEY` | of the key. It lists the other paths that were saved under the key |
//! | `prefix/PREFIX` | of a key with this prefix, which ends in a separator |
//! | `paths/HASH/` and one of the above | of exactly the set of paths with this hash |
//!
//! An administrator removes `key/KEY`. A save that is older than that removal is a miss under all
//! its names.

use std::{collections::BTreeSet, iter::once, path::Path, time::Duration};

use axum::{
    Json,
    response::{IntoResponse as _, Response},
};
use bbb_access::{Operation, Rights};
use bbb_digest::{Digest, Function};
use bbb_platform::run::{SAVE_KEY_PREFIX, SCOPED_SAVE};
use bbb_tool_wire::{
    WireDigest,
    files::{RestoreRequest, RestoreResponse, SavedTree},
};
use futures::future::try_join_all;
use http::Method;
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::{
    context::RequestContext,
    entry::{Entry, record_name},
    error::{Error, Result},
    outage::as_fault,
    setup::Setup,
    tool::Tool,
};

pub(super) static TOOL: Tool = Tool {
    name: bbb_tool_wire::files::TOOL,
    title: "Any CI job",
    setup,
    serve: |context| Box::pin(serve(context)),
    unavailable: as_fault,
};

const SEPARATORS: [char; 3] = ['-', '/', ':'];
/// The most prefixes of a key, and the most fallbacks of a restore.
const MAX_PREFIXES: usize = 16;
const MAX_KEY_BYTES: usize = 512;
/// The size limit of a [`SaveMetadata`] as JSON.
const MAX_METADATA_BYTES: usize = 64 << 10;
/// The most saves of different paths under one key.
const MAX_SAVES: usize = 64;

/// A save reads and rewrites the list of its key's paths, under the lock that the key's hash
/// selects. The lock covers only this node. If two nodes save different paths under one key at the
/// same moment, a restore without paths may bring only one of the saves.
static KEY_LOCKS: [Mutex<()>; 256] = [const { Mutex::const_new(()) }; 256];

type Paths = BTreeSet<String>;

/// The JSON in [`Entry::metadata`].
#[derive(Deserialize, Serialize)]
struct SaveMetadata {
    #[serde(flatten)]
    saved: SavedTree<Paths>,
    /// The paths of the key's other saves, oldest first.
    #[serde(default)]
    earlier_paths: Vec<Paths>,
}

/// The response to a restore, and the build time of its latest save.
struct Hit {
    found: RestoreResponse<Paths>,
    build_time: Duration,
}

async fn serve(context: &mut RequestContext<'_>) -> Result<Response> {
    match (&context.head.method, context.key) {
        (&Method::POST, "save") => save(context).await,
        (&Method::POST, "may-save") => may_save(context),
        (&Method::POST, "restore") => restore(context).await,
        (&Method::DELETE, key) if !key.is_empty() => {
            let key = percent_decode_str(key).decode_utf8();
            let key = key.map_err(|_| Error::Invalid("the key is not UTF-8".into()))?;
            // The scopes' saves of `run` may descend from the shared one.
            let scoped = key.starts_with(SAVE_KEY_PREFIX).then_some(SCOPED_SAVE);
            let name = |suffix| record_name(TOOL.name, &format!("key/{key}{suffix}")).key();
            context.remove_results(&Vec::from_iter(once("").chain(scoped).map(name))).await
        }
        _ => Err(Error::NoRoute),
    }
}

/// Lets a worker ask before it copies a runner. The usual refusal would list only the permissions
/// that a runner has of its caller's.
fn may_save(context: &mut RequestContext<'_>) -> Result<Response> {
    match context.require(Rights::UPLOAD) {
        Err(_) if context.settings.client_results => {
            Err(Error::Forbidden("the call lacks the permission `upload`".into()))
        }
        allowed => allowed.map(|()| ().into_response()),
    }
}

async fn save(context: &mut RequestContext<'_>) -> Result<Response> {
    context.require(Rights::UPLOAD)?;
    let mut saved: SavedTree<Paths> = context.json().await?;
    let call =
        saved.call.take().filter(|_| context.caller.scope_name(&context.instance).is_empty());
    let root = digest(&saved.root)?;
    let attributes = saved.attributes.as_ref().map(digest).transpose()?;
    let name = format!("key/{}", saved.key);
    let record = record_name(TOOL.name, &name).key();
    let _lock = KEY_LOCKS[usize::from(record.hash()[0])].lock().await;
    let earlier_paths = remaining_paths(context, &name, &saved.paths).await?;
    let metadata = SaveMetadata { saved, earlier_paths };
    let SaveMetadata { saved, earlier_paths } = &metadata;
    let key = &saved.key;
    let prefixes = key.match_indices(SEPARATORS).map(|(at, _)| format!("prefix/{}", &key[..=at]));
    let prefixes: Vec<_> = prefixes.collect();
    let metadata = serde_json::to_string(&metadata).unwrap_or_default();
    if !(1..=MAX_KEY_BYTES).contains(&key.len())
        || prefixes.len() > MAX_PREFIXES
        || earlier_paths.len() >= MAX_SAVES
        || metadata.len() > MAX_METADATA_BYTES
    {
        return Err(Error::Invalid(format!(
            "a key has 1 to {MAX_KEY_BYTES} bytes and at most {MAX_PREFIXES} of {SEPARATORS:?}; \
             its paths have at most {MAX_METADATA_BYTES} bytes, in at most {MAX_SAVES} different saves"
        )));
    }
    let build_time = context.time_since_miss(record);
    let entry =
        Entry { digest: root, is_tree: true, attributes, made_at_ns: 0, build_time, metadata };
    let response = context.store(&name_for_paths(&saved.paths, &name), entry.clone()).await?;
    context.counts.written_bytes += saved.content_bytes;
    let aliases = prefixes.into_iter().flat_map(|it| [name_for_paths(&saved.paths, &it), it]);
    let writes: Vec<_> =
        aliases.chain([name]).map(|it| context.write(&it, entry.clone())).collect();
    try_join_all(writes).await?;
    if let Some(call) = call {
        context.settings.saves.add(&context.instance, digest(&call.action)?, call.series);
    }
    Ok(response)
}

/// The paths of the saves under `name` that still exist, and that a save of `new` does not replace
/// whole.
async fn remaining_paths(
    context: &mut RequestContext<'_>,
    name: &str,
    new: &Paths,
) -> Result<Vec<Paths>> {
    let Some((latest, _)) = find_one(context, name).await? else { return Ok(Vec::new()) };
    let earlier = find_earlier(context, &latest).await?.into_iter().flatten();
    let is_replaced = |path: &String| {
        Path::new(path).ancestors().filter_map(Path::to_str).any(|it| new.contains(it))
    };
    let all = earlier.chain([latest.saved]).map(|saved| saved.paths);
    Ok(all.filter(|paths| !paths.iter().all(is_replaced)).collect())
}

/// Returns `null` for a miss, so that the command can tell one from a node without this route.
async fn restore(context: &mut RequestContext<'_>) -> Result<Response> {
    let RestoreRequest { key, fallbacks, paths, is_of_worker } = context.json().await?;
    if fallbacks.len() > MAX_PREFIXES || !fallbacks.iter().all(|it| it.ends_with(SEPARATORS)) {
        return Err(Error::Invalid(format!(
            "give at most {MAX_PREFIXES} fallbacks, each of which ends in one of {SEPARATORS:?}"
        )));
    }
    let name = format!("key/{key}");
    let mut hit = find(context, &name, &paths).await?;
    match &hit {
        _ if is_of_worker => return Ok(Json(hit.map(|hit| hit.found)).into_response()),
        Some(hit) => context.counts.lookup(Some(hit.build_time)),
        None => context.record_miss(record_name(TOOL.name, &name).key()),
    }
    for prefix in fallbacks {
        if hit.is_none() {
            hit = find(context, &format!("prefix/{prefix}"), &paths).await?;
        }
    }
    let found = hit.map(|hit| hit.found);
    let saves = found.iter().flat_map(|found| once(&found.latest).chain(&found.earlier));
    context.counts.read_bytes +=
        saves.map(|saved| saved.content_bytes).fold(0, u64::saturating_add);
    Ok(Json(found).into_response())
}

/// The save of `paths`. Without paths, all saves of the key, or `None` if one of them is gone.
async fn find(context: &mut RequestContext<'_>, name: &str, paths: &Paths) -> Result<Option<Hit>> {
    // The name without `paths/HASH/` is tried first, because version 1 of the entries has only
    // that one.
    let mut latest = find_one(context, name).await?;
    if !paths.is_empty()
        && latest.as_ref().is_none_or(|(metadata, _)| metadata.saved.paths != *paths)
    {
        latest = find_one(context, &name_for_paths(paths, name)).await?;
    }
    let Some((metadata, build_time)) = latest else { return Ok(None) };
    let earlier =
        if paths.is_empty() { find_earlier(context, &metadata).await? } else { Vec::new() };
    let earlier: Option<Vec<_>> = earlier.into_iter().collect();
    Ok(earlier.map(|earlier| Hit {
        found: RestoreResponse { latest: metadata.saved, earlier },
        build_time,
    }))
}

/// The metadata and build time of the save under `name`, unless an administrator has removed it.
async fn find_one(
    context: &mut RequestContext<'_>,
    name: &str,
) -> Result<Option<(SaveMetadata, Duration)>> {
    let Some(result) = context.find_result(record_name(TOOL.name, name).key()).await? else {
        return Ok(None);
    };
    let Some(entry) = Entry::of(&result) else {
        return Ok(None);
    };
    let Some(metadata) = SaveMetadata::of(&entry) else { return Ok(None) };
    let key = record_name(TOOL.name, &format!("key/{}", metadata.saved.key)).key();
    let removals = context.removals()?;
    let is_removed =
        context.outage.run(Operation::Lookup, removals.is_removed(key, &result)).await??;
    Ok((!is_removed).then_some((metadata, entry.build_time)))
}

/// The other saves of the key of `latest`, with `None` for one that is gone. Each is an entry with
/// its own writer, so it can expire or be distrusted alone.
async fn find_earlier(
    context: &mut RequestContext<'_>,
    latest: &SaveMetadata,
) -> Result<Vec<Option<SavedTree<Paths>>>> {
    let name = format!("key/{}", latest.saved.key);
    let paths = latest.earlier_paths.iter().take(MAX_SAVES);
    let lookups: Vec<_> = paths.map(|paths| context.find(&name_for_paths(paths, &name))).collect();
    let entries = try_join_all(lookups).await?;
    Ok(entries.into_iter().map(|entry| Some(SaveMetadata::of(&entry?)?.saved)).collect())
}

/// Qualifies `name` with a hash of `paths`. Names are stored, so the derivation must not change.
fn name_for_paths(paths: &Paths, name: &str) -> String {
    let list: String = paths.iter().flat_map(|path| [path, "\0"]).collect();
    format!("paths/{}/{name}", Digest::of(Function::Sha256, list.as_bytes()).hex())
}

impl SaveMetadata {
    fn of(entry: &Entry) -> Option<Self> {
        serde_json::from_str(&entry.metadata).ok()
    }
}

fn digest(name: &WireDigest) -> Result<Digest> {
    name.digest().map_err(|error| Error::Invalid(error.to_string()))
}

/// `sed` removes the credentials from the repository's URL, where GitLab puts a new token for each
/// job.
fn setup(setup: &Setup) -> String {
    let token = setup.if_token("# These use BBB_TOKEN, or the token of `buildbuildbuild login`.\n");
    let flags = setup.flags();
    format!(
        r#"{token}# Keys begin with a hash of the repository, the folder in it and the platform.
project=$({{ git config remote.origin.url || pwd; git rev-parse --show-prefix; uname -sm; }} |
  sed 's|//.*@|//|' | git hash-object --stdin)
key=$project-npm-$(git hash-object package-lock.json)
buildbuildbuild cache restore --best_effort {flags} "$key" node_modules --fallback="$project-npm-"
npm install
buildbuildbuild cache save --best_effort {flags} "$key" node_modules
"#
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_keeps_its_stored_form() {
        let stored = r#"{"key":"k","hash":"ab","size":1,"attributes":{"hash":"cd","size":2},"paths":["a"],"content_bytes":3,"earlier_paths":[["b"]]}"#;
        let metadata: SaveMetadata = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&metadata).unwrap(), stored);
    }
}
