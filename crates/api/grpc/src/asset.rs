//! The `Fetch` and `Push` services of the Remote Asset API (`build.bazel.remote.asset.v1`).
//!
//! Parses requests and passes them to `bbb-assets`. Failures outside the cluster are reported in
//! the response, with the error of each URI. All other errors fail the call.

mod directory_messages;
mod parse;
mod response;

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_access::{Caller, Gate, Rights, Scope};
use bbb_assets::{AssetKind, Assets, FetchError, FoundAsset};
use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_reapi::{
    Invalid, RequestMetadata,
    proto::asset::{
        FetchBlobRequest, FetchBlobResponse, FetchDirectoryRequest, FetchDirectoryResponse,
        PushBlobRequest, PushBlobResponse, PushDirectoryRequest, PushDirectoryResponse,
        fetch_server::{Fetch, FetchServer},
        push_server::{Push, PushServer},
    },
};
use tonic::{Request, Response, Status, async_trait};

use self::response::to_response;
use crate::{
    caller,
    limits::{MAX_MESSAGE_BYTES, MAX_SMALL_MESSAGE_BYTES},
    request_metadata::is_bazel_before,
    status::{IntoStatus as _, from_message, permission_denied},
};

/// Forwards a fetch to the node that owns it.
#[dyn_async]
pub trait AssetForwarder: Send + Sync + fmt::Debug + 'static {
    /// Asks the owner of `key` to fetch an asset within `timeout`. Returns `None` if this node is
    /// the owner or the owner does not answer.
    ///
    /// The blob messages also serve for directories, because their encoding is the same.
    async fn fetch(
        &self,
        kind: AssetKind,
        key: Digest,
        timeout: Duration,
        request: FetchBlobRequest,
    ) -> Option<FetchBlobResponse>;
}

/// Both services of the API.
#[derive(Clone, Debug)]
pub struct AssetService {
    gate: Gate,
    assets: Assets,
    /// Whether clients may push.
    accepts_pushes: bool,
    /// `None` if this node performs all fetches itself.
    forwarder: Option<Arc<dyn AssetForwarder>>,
}

impl AssetService {
    /// The services over `assets`. Clients may push if `accepts_pushes`.
    pub fn new(gate: Gate, assets: Assets, accepts_pushes: bool) -> Self {
        Self { gate, assets, accepts_pushes, forwarder: None }
    }

    /// Forwards fetches that another node owns to that node.
    #[must_use]
    pub fn with_forwarder(self, forwarder: Arc<dyn AssetForwarder>) -> Self {
        Self { forwarder: Some(forwarder), ..self }
    }

    /// The `Fetch` server without `Push`, for calls from other nodes.
    pub fn into_fetch_server(self) -> FetchServer<Self> {
        FetchServer::new(self).max_decoding_message_size(MAX_SMALL_MESSAGE_BYTES)
    }

    /// Converts into the two tonic servers.
    pub fn into_servers(self) -> (FetchServer<Self>, PushServer<Self>) {
        // A push can be large, because it lists all blobs that its content references.
        let push = PushServer::new(self.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
        (self.into_fetch_server(), push)
    }

    fn authorize(
        &self,
        caller: &Caller,
        instance: &InstanceName,
        needed: Rights,
    ) -> Result<Rights, Status> {
        self.gate.authorize(caller, instance, needed).map_err(bbb_store::Error::into_status)
    }

    /// Looks in the caller's scope and then among the shared assets. A download is stored in the
    /// scope, unless the policy lets the scope share hermetic results and a checksum pins the
    /// content, so that the caller cannot influence it.
    async fn fetch_in_scope(
        &self,
        scope: &Scope,
        shared: bbb_assets::AssetFetch,
    ) -> Result<FoundAsset, FetchError> {
        let now = SystemTime::now();
        let mut scoped = shared.clone();
        scoped.qualifiers.confine_to(&scope.name);
        scoped.oldest = scoped.oldest.max(now.checked_sub(scope.lifetime));
        for fetch in [&scoped, &shared] {
            if let Some(found) = self.assets.find(fetch, now).await? {
                return Ok(found);
            }
        }
        let is_shared = scope.shares && shared.qualifiers.integrity().is_some();
        self.assets.fetch(if is_shared { shared } else { scoped }, now).await
    }

    async fn fetch(
        &self,
        caller: &Caller,
        kind: AssetKind,
        request: FetchBlobRequest,
    ) -> Result<FetchBlobResponse, Status> {
        let mut fetch = parse::fetch(kind, &request).map_err(Invalid::into_status)?;
        self.authorize(caller, &fetch.instance, Rights::STORE_BLOBS)?;
        fetch.writer = self.gate.provenance(caller, &fetch.instance);
        let uris = request.uris.clone();
        let function = fetch.function;
        // Not forwarded, because the owner would not know the scope.
        if let Some(scope) = caller.scope(&fetch.instance) {
            return to_response(uris, function, self.fetch_in_scope(scope, fetch).await);
        }
        let found = self.assets.find(&fetch, SystemTime::now()).await;
        if let Some(found) = found.map_err(FetchError::into_status)? {
            return to_response(uris, function, Ok(found));
        }
        // Only a fetch with a URL to download is worth sending to the owner.
        if let Some(forwarder) = self.forwarder.as_ref().filter(|_| fetch.has_origin()) {
            let key = fetch.key();
            let timeout = fetch.effective_timeout();
            if let Some(response) = forwarder.fetch(kind, key, timeout, request).await {
                return Ok(response);
            }
        }
        to_response(uris, function, self.assets.fetch(fetch, SystemTime::now()).await)
    }

    async fn push(
        &self,
        caller: &Caller,
        kind: AssetKind,
        request: PushBlobRequest,
    ) -> Result<(), Status> {
        let mut push = parse::push(kind, &request).map_err(Invalid::into_status)?;
        self.authorize(caller, &push.instance, Rights::UPLOAD)?;
        push.writer = self.gate.provenance(caller, &push.instance);
        if let Some(scope) = caller.scope(&push.instance) {
            push.qualifiers.confine_to(&scope.name);
        }
        if !self.accepts_pushes {
            return Err(permission_denied("clients may not push here (--client_results)"));
        }
        let pushed = self.assets.push(push, SystemTime::now()).await;
        pushed.map_err(bbb_store::Error::into_status)
    }
}

/// Whether the client may never read `FetchBlobResponse.status`, so that a failure must fail the
/// call.
///
/// Bazel before 8.2 takes a failure for an empty file, and Please for a file without a digest.
/// Please does not name itself in this call; only its gRPC library is known.
fn ignores_status(request: &Request<FetchBlobRequest>) -> bool {
    let Some(client) = request.extensions().get::<RequestMetadata>() else { return false };
    let agent = request.metadata().get("user-agent").map(|agent| agent.as_bytes());
    let may_be_please = match client.tool.split(' ').next() {
        Some("") => agent.is_some_and(|agent| agent.starts_with(b"grpc-go/")),
        name => name == Some("please"),
    };
    may_be_please || is_bazel_before(client, (8, 2))
}

#[async_trait]
impl Fetch for AssetService {
    async fn fetch_blob(
        &self,
        request: Request<FetchBlobRequest>,
    ) -> Result<Response<FetchBlobResponse>, Status> {
        let caller = caller::of(request.extensions());
        let ignores_status = ignores_status(&request);
        let response = self.fetch(&caller, AssetKind::Blob, request.into_inner()).await?;
        match response.status {
            Some(failure) if ignores_status && failure.code != 0 => Err(from_message(failure)),
            _ => Ok(Response::new(response)),
        }
    }

    async fn fetch_directory(
        &self,
        request: Request<FetchDirectoryRequest>,
    ) -> Result<Response<FetchDirectoryResponse>, Status> {
        let caller = caller::of(request.extensions());
        let request = directory_messages::fetch_request(request.into_inner());
        let response = self.fetch(&caller, AssetKind::Directory, request).await?;
        Ok(Response::new(directory_messages::fetch_response(response)))
    }
}

#[async_trait]
impl Push for AssetService {
    async fn push_blob(
        &self,
        request: Request<PushBlobRequest>,
    ) -> Result<Response<PushBlobResponse>, Status> {
        let caller = caller::of(request.extensions());
        self.push(&caller, AssetKind::Blob, request.into_inner()).await?;
        Ok(Response::new(PushBlobResponse {}))
    }

    async fn push_directory(
        &self,
        request: Request<PushDirectoryRequest>,
    ) -> Result<Response<PushDirectoryResponse>, Status> {
        let caller = caller::of(request.extensions());
        self.push(
            &caller,
            AssetKind::Directory,
            directory_messages::push_request(request.into_inner()),
        )
        .await?;
        Ok(Response::new(PushDirectoryResponse {}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_download_fails_the_call_only_for_clients_that_ignore_the_status() {
        for (tool, agent, expected) in [
            ("", "grpc-go/1.79.3", true),
            ("please 17.0.0", "grpc-go/1.79.3", true),
            ("bazel 8.1.1", "grpc-java-netty/1.62.2", true),
            ("siso 1.0", "grpc-go/1.79.3", false),
            ("bazel 9.0.0", "grpc-java-netty/1.71.0", false),
            ("", "grpc-python/1.70.0", false),
        ] {
            let mut request = Request::new(FetchBlobRequest::default());
            request.metadata_mut().insert("user-agent", agent.parse().unwrap());
            let client = RequestMetadata { tool: tool.into(), ..Default::default() };
            request.extensions_mut().insert(client);
            assert_eq!(ignores_status(&request), expected, "{tool:?} with {agent}");
        }
    }
}
