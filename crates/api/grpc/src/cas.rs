//! REAPI's `ContentAddressableStorage` service: existence checks, batches, trees and chunking.
//!
//! The memory for a request is reserved before it is read, and large requests are parsed in place.

use std::{future::Future, sync::Arc};

use axum::{Router, routing::any};

use crate::{
    ServiceContext,
    limits::MAX_BATCH_MESSAGE_BYTES,
    wire::{Request, RequestReader, Response},
};

mod batch_read;
mod batch_update;
mod chunks;
mod find_missing;
mod page_token;
mod splitter;
mod tree;

/// The full name of the service, as in the paths of its methods.
pub const NAME: &str = "build.bazel.remote.execution.v2.ContentAddressableStorage";

/// How many blobs of one call are read or written at once. With a bucket index, concurrent blobs
/// share bucket requests.
fn concurrent_blobs(stores: &bbb_store::Stores) -> usize {
    if stores.index().is_some() { 1024 } else { 64 }
}

/// The routes of the service.
pub fn routes(context: ServiceContext) -> Router {
    let wire = RequestReader::new(context.wire.budget().clone(), MAX_BATCH_MESSAGE_BYTES);
    let updating = Arc::new(ServiceContext { wire, ..context.clone() });
    let context = Arc::new(context);
    let splitting = Arc::new(chunks::Splitting::new(Arc::clone(&context)));
    let router = Router::new();
    let router = method(router, "FindMissingBlobs", &context, find_missing::handle);
    let router = method(router, "BatchUpdateBlobs", &updating, batch_update::handle);
    let router = method(router, "BatchReadBlobs", &context, batch_read::handle);
    let router = method(router, "GetTree", &context, tree::handle);
    let router = method(router, "SplitBlob", &splitting, chunks::split);
    let router = method(router, "SpliceBlob", &context, chunks::splice);
    let router = method(router, "GetChunkMapping", &splitting, chunks::get_mapping);
    method(router, "RegisterChunkMapping", &context, chunks::register_mapping)
}

fn method<S: Send + Sync + 'static, F>(
    router: Router,
    name: &str,
    state: &Arc<S>,
    handle: impl FnOnce(Arc<S>, Request) -> F + Copy + Send + Sync + 'static,
) -> Router
where
    F: Future<Output = Response> + Send + 'static,
{
    let state = Arc::clone(state);
    router.route(&format!("/{NAME}/{name}"), any(move |request| handle(state, request)))
}
