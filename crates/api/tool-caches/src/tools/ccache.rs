//! ccache's HTTP storage: GET, HEAD, PUT and DELETE of a key. An entry may be replaced, because
//! manifests grow.
//!
//! The layouts `subdirs` (`ab/cdef`) and `flat` (`abcdef`) share their entries. The layout `bazel`
//! spells keys differently, so its entries are separate.

use std::time::Duration;

use axum::response::Response;
use bbb_access::Operation;
use bbb_store::ReadOptions;
use futures::TryStreamExt as _;
use http::Method;

use crate::{
    context::RequestContext,
    entry::Entry,
    error::{Error, Result},
    outage::as_miss,
    setup::Setup,
    tool::Tool,
};

pub(super) static TOOL: Tool = Tool {
    name: "ccache",
    title: "ccache",
    setup,
    serve: |context| Box::pin(serve(context)),
    unavailable: as_miss,
};

/// An entry begins with two bytes of magic, its version and its type.
const TYPE_OFFSET: u64 = 3;
const MANIFEST: u8 = 1;

async fn serve(context: &mut RequestContext<'_>) -> Result<Response> {
    let key = context.key.replace('/', "");
    match context.head.method {
        Method::GET | Method::HEAD => context.get(&key).await.map(|(response, _)| response),
        Method::PUT => {
            let mut entry = context.receive_entry(&key).await?;
            // A compilation misses and uploads both a manifest and a result. Its time counts once.
            if !entry.build_time.is_zero() && is_manifest(context, &entry).await? {
                entry.build_time = Duration::ZERO;
            }
            context.store(&key, entry).await
        }
        Method::DELETE => context.delete(&key).await,
        _ => Err(Error::Method("GET, HEAD, PUT, DELETE")),
    }
}

async fn is_manifest(context: &mut RequestContext<'_>, entry: &Entry) -> Result<bool> {
    let blob = context.stores.cas.get(entry.digest, ReadOptions::part(TYPE_OFFSET, Some(1)));
    let byte = async { blob.await?.into_stream().try_next().await };
    let byte = context.outage.run(Operation::Download, byte).await??;
    Ok(byte.is_some_and(|byte| *byte == [MANIFEST]))
}

fn setup(setup: &Setup) -> String {
    let token = setup.if_token("|bearer-token=${BBB_TOKEN:-}");
    // ccache itself is asked, because it looks for the helper in several folders.
    let tls_check = if setup.origin().starts_with("https:") {
        "# ccache has no TLS of its own, and would fail each compilation without its helper.
CCACHE_NOSTATS=1 CCACHE_READONLY=1 ccache true -c -xc /dev/null -o /dev/null 2>/dev/null || {
  echo 'warning: building without the remote cache: TLS needs ccache 4.13 and ccache-storage-https' >&2
  unset CCACHE_REMOTE_STORAGE
}
"
    } else {
        ""
    };
    let check = setup.unset_if_unusable(TOOL.name, "CCACHE_REMOTE_STORAGE");
    format!("export CCACHE_REMOTE_STORAGE=\"{}{token}\"\n{check}{tls_check}", setup.url(TOOL.name))
}
