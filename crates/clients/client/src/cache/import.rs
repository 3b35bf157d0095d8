//! `cache import`: copies the folder or the bucket of bazel-remote through the node's HTTP cache,
//! which checks each hash.
//!
//! Blobs go first, because the node takes a result only with its blobs. A repeated import skips the
//! blobs that are there.

use std::{env, io, path::Path as FilePath, sync::Arc};

use anyhow::Context as _;
use bbb_platform::decimal::format_bytes;
use bbb_store::zstd;
use futures::{StreamExt as _, TryStreamExt as _};
use http::{Method, StatusCode};
use http_body::Frame;
use http_body_util::StreamBody;
use object_store::{
    ObjectMeta, ObjectStore, ObjectStoreExt as _, local::LocalFileSystem, path::Path,
};

use crate::{progress::Progress, remote_cas::RemoteCas, warn};

const CONCURRENT_COPIES: usize = 64;
const MAX_WARNINGS: u64 = 10;

/// The folders of bazel-remote in the order of the import, each with its kind. `raw` has the action
/// cache entries that bazel-remote did not validate.
const FOLDERS: [(&str, &str); 6] = [
    ("cas.v2", "cas"),
    ("cas", "cas"),
    ("ac.v2", "ac"),
    ("ac", "ac"),
    ("raw.v2", "raw"),
    ("raw", "raw"),
];

#[derive(Default)]
struct Totals {
    copied: u64,
    present: u64,
    skipped: u64,
}

enum CopyOutcome {
    Copied,
    Present,
    /// The entry is damaged, too large, or a result without its blobs.
    Skipped(String),
}

pub(super) async fn run(source: &str, node: &RemoteCas) -> anyhow::Result<String> {
    let (store, prefix) = open(source).with_context(|| format!("cannot open {source}"))?;
    let progress = Progress::new("Importing");
    let mut totals = Totals::default();
    let stopped = |object: &ObjectMeta| {
        format!("cannot import {}; run the command again to continue", object.location)
    };
    for (folder, kind) in FOLDERS {
        let folder_path = Path::from_iter(prefix.parts().chain([folder.into()]));
        let listed = store.list(Some(&folder_path)).map_err(anyhow::Error::new);
        let copy_one = async |object: ObjectMeta| {
            progress.expect_bytes(object.size);
            let outcome = copy(&*store, &object, folder, kind, node).await;
            progress.advance(object.size);
            Ok((outcome.with_context(|| stopped(&object))?, object))
        };
        let mut copies =
            std::pin::pin!(listed.map_ok(copy_one).try_buffer_unordered(CONCURRENT_COPIES));
        while let Some((outcome, object)) = copies.try_next().await? {
            match outcome {
                CopyOutcome::Copied => totals.copied += 1,
                CopyOutcome::Present => totals.present += 1,
                CopyOutcome::Skipped(reason) => {
                    totals.skipped += 1;
                    if totals.skipped <= MAX_WARNINGS {
                        warn(&format!("skipping {}: {}", object.location, reason.trim()));
                    }
                }
            }
        }
    }
    let Totals { copied, present, skipped } = totals;
    anyhow::ensure!(
        copied + present + skipped > 0,
        "{source} has no entries of bazel-remote: expected folders like cas.v2 and ac.v2 there"
    );
    let size = format_bytes(progress.done_bytes());
    Ok(format!(
        "imported {copied} entries; {present} were there, {skipped} were skipped; {size} in all\n"
    ))
}

fn open(source: &str) -> anyhow::Result<(Arc<dyn ObjectStore>, Path)> {
    if !source.contains("://") {
        return Ok((
            Arc::new(LocalFileSystem::new_with_prefix(FilePath::new(source))?),
            Path::default(),
        ));
    }
    bbb_outbound::crypto::install();
    let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
        Some((name.to_str()?.to_ascii_lowercase(), value.into_string().ok()?))
    };
    let is_setting =
        |name: &str| ["aws_", "google_", "azure_"].iter().any(|it| name.starts_with(it));
    let settings = env::vars_os().filter_map(text).filter(|(name, _)| is_setting(name));
    let settings = settings.chain([("allow_http".to_owned(), "true".to_owned())]);
    let (store, prefix) = object_store::parse_url_opts(&source.parse::<url::Url>()?, settings)?;
    Ok((store.into(), prefix))
}

async fn copy(
    store: &dyn ObjectStore,
    object: &ObjectMeta,
    folder: &str,
    kind: &str,
    node: &RemoteCas,
) -> anyhow::Result<CopyOutcome> {
    // On a local disk, bazel-remote appends a size and a random suffix to the hash, so only the
    // start of the name is used.
    let name = object.location.filename().unwrap_or_default();
    let Some(hash) = name.get(..64).filter(|hash| hash.bytes().all(|it| it.is_ascii_hexdigit()))
    else {
        return Ok(CopyOutcome::Skipped("its name is no SHA-256 hash".into()));
    };
    let bazel_cache_path =
        |kind| format!("/{}/{kind}/{hash}", node.instance_segment()).replace("//", "/");
    // Blobs in `cas.v2` are compressed unless their name ends in `.v1`. bazel-remote's header is a
    // skippable zstd frame, so it needs no parsing.
    let is_compressed = folder == "cas.v2" && !name.ends_with(".v1");
    let put = async |path: String| {
        node.connection.retrying(|| put(store, object, is_compressed, node, &path)).await
    };
    match kind {
        "cas" => {
            let (status, _) = node
                .connection
                .exchange(Method::HEAD, &bazel_cache_path(kind), String::new())
                .await?;
            if status == StatusCode::OK {
                Ok(CopyOutcome::Present)
            } else {
                put(bazel_cache_path(kind)).await
            }
        }
        "ac" => put(bazel_cache_path(kind)).await,
        _ if is_ccache_key(hash) => put(node.path("ccache", &format!("ac/{hash}"))).await,
        _ => put(bazel_cache_path("ac")).await,
    }
}

/// ccache pads its keys of 40 digits to 64 by repeating the first 24.
fn is_ccache_key(hash: &str) -> bool {
    hash[40..] == hash[..24]
}

async fn put(
    store: &dyn ObjectStore,
    object: &ObjectMeta,
    is_compressed: bool,
    node: &RemoteCas,
    path: &str,
) -> anyhow::Result<CopyOutcome> {
    let mut pieces = match store.get(&object.location).await {
        Ok(content) => content.into_stream().map_err(io::Error::other).boxed(),
        Err(object_store::Error::NotFound { .. }) => {
            return Ok(CopyOutcome::Skipped("it was deleted meanwhile".into()));
        }
        Err(error) => return Err(error.into()),
    };
    if is_compressed {
        // A damaged blob ends early, and then fails the node's hash check.
        let decoded = zstd::decode(pieces, |error| error);
        pieces = decoded.take_while(|piece| std::future::ready(piece.is_ok())).boxed();
    }
    let body = StreamBody::new(pieces.map_ok(Frame::data));
    let is_repeatable = true;
    let (status, text) = node.connection.attempt(Method::PUT, path, body, is_repeatable).await?;
    match status {
        StatusCode::OK => Ok(CopyOutcome::Copied),
        StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE => Ok(CopyOutcome::Skipped(text)),
        _ => anyhow::bail!("{} ({status})", text.trim()),
    }
}
