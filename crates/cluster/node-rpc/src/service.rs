//! The `bbb.peer.v1.Node` gRPC service, which peers call for introductions, announcements,
//! blob-location hints and pending write-backs.

use std::{collections::HashSet, sync::Arc};

use bbb_digest::{Digest, InstanceName};
use bbb_membership::IntroduceError;
use bbb_store::LocalStore;
use prost::Message as _;
use tonic::{Request, Response, Status, Streaming};

use crate::{
    Introductions, PeerTier,
    proto::{
        AnnounceRequest, AnnounceResponse, FindInMirrorsResponse, FindPendingByHashResponse,
        FindPendingRequest, FindPendingResponse, HoldCopiesRequest, HoldCopiesResponse,
        HoldCopyRequest, HoldCopyResponse, HoldRequest, HoldResponse, Holders, IntroduceRequest,
        IntroduceResponse, LocateRequest, LocateResponse, PendingKey, ReadPendingResultRequest,
        ReadPendingResultResponse, UploadPendingResponse,
        node_server::{Node, NodeServer},
    },
    wire,
};

/// The longest accepted node name in a hint. No member has a longer one.
const MAX_NODE_NAME_BYTES: usize = 128;

/// Implements `bbb.peer.v1.Node`.
pub struct NodeService {
    disk: Arc<dyn LocalStore>,
    tier: Arc<PeerTier>,
    introductions: Arc<Introductions>,
}

impl NodeService {
    /// Creates the server. `disk` is this node's local cache.
    pub fn new(
        disk: Arc<dyn LocalStore>,
        tier: Arc<PeerTier>,
        introductions: Arc<Introductions>,
    ) -> NodeServer<Self> {
        NodeServer::new(Self { disk, tier, introductions })
            .max_decoding_message_size(wire::MAX_REQUEST_BYTES)
    }
}

#[tonic::async_trait]
impl Node for NodeService {
    async fn introduce(
        &self,
        request: Request<IntroduceRequest>,
    ) -> Result<Response<IntroduceResponse>, Status> {
        match self.introductions.handle_introduction(&self.tier.view, request.into_inner()).await {
            Ok(answer) => Ok(Response::new(answer)),
            Err(IntroduceError::Refused(why)) => Err(Status::failed_precondition(why)),
            Err(IntroduceError::Unreachable(error)) => {
                Err(Status::unavailable(format!("cannot look for the bucket's mark: {error}")))
            }
        }
    }

    async fn announce(
        &self,
        request: Request<AnnounceRequest>,
    ) -> Result<Response<AnnounceResponse>, Status> {
        Ok(Response::new(self.introductions.handle_announcement(request.into_inner()).await))
    }

    /// Names the nodes that cache each blob: this one if its disk has the blob, and the one in its
    /// hints.
    async fn locate(
        &self,
        request: Request<LocateRequest>,
    ) -> Result<Response<LocateResponse>, Status> {
        let LocateRequest { instance_name, digest, more_digests } = request.into_inner();
        let instance = instance(&instance_name)?;
        let digests = [digest.unwrap_or_default()].into_iter().chain(more_digests);
        let digests: Option<Vec<Digest>> =
            digests.map(|digest| wire::read_digest(&digest)).collect();
        let digests =
            digests.ok_or_else(|| Status::invalid_argument("digest is missing or invalid"))?;
        let absent = Arc::clone(&self.disk).local_cache(&instance).find_missing(&digests).await;
        let absent: HashSet<Digest> =
            absent.unwrap_or_else(|_| digests.clone()).into_iter().collect();
        let me = self.tier.me();
        let mut locations = digests.iter().map(|digest| {
            let here = (!absent.contains(digest)).then(|| me.name.to_string());
            let hinted_location =
                self.tier.hinted_location(&instance, *digest).map(|holder| holder.name.to_string());
            Holders { names: here.into_iter().chain(hinted_location).collect() }
        });
        let holders = locations.next().unwrap_or_default().names;
        Ok(Response::new(LocateResponse { holders, more_holders: locations.collect() }))
    }

    /// Receives hints: the node `holder` has these blobs on its disk.
    async fn hold(&self, request: Request<HoldRequest>) -> Result<Response<HoldResponse>, Status> {
        let HoldRequest { holder, holdings } = request.into_inner();
        if holder.len() > MAX_NODE_NAME_BYTES {
            return Err(Status::invalid_argument("holder: too long for a node's name"));
        }
        for holding in holdings {
            let instance = instance(&holding.instance_name)?;
            // Skip unparsable digests, which may come from a newer version.
            let digests: Vec<_> = holding.digests.iter().filter_map(wire::read_digest).collect();
            self.tier.record_hints(&instance, &digests, &holder);
        }
        Ok(Response::new(HoldResponse {}))
    }

    async fn find_pending_by_hash(
        &self,
        request: Request<PendingKey>,
    ) -> Result<Response<FindPendingByHashResponse>, Status> {
        Ok(Response::new(self.tier.writers().handle_find_by_hash(request.get_ref())))
    }

    async fn find_pending(
        &self,
        request: Request<FindPendingRequest>,
    ) -> Result<Response<FindPendingResponse>, Status> {
        Ok(Response::new(self.tier.writers().handle_find(&self.tier.me(), &request.get_ref().keys)))
    }

    async fn find_in_mirrors(
        &self,
        request: Request<FindPendingRequest>,
    ) -> Result<Response<FindInMirrorsResponse>, Status> {
        let keys = &request.get_ref().keys;
        Ok(Response::new(self.tier.writers().handle_find_in_mirrors(&self.tier.view, keys).await))
    }

    async fn upload_pending(
        &self,
        request: Request<PendingKey>,
    ) -> Result<Response<UploadPendingResponse>, Status> {
        self.tier.writers().handle_upload(request.get_ref()).await?;
        Ok(Response::new(UploadPendingResponse {}))
    }

    /// Stores a replica of the caller's pending write.
    async fn hold_copy(
        &self,
        request: Request<Streaming<HoldCopyRequest>>,
    ) -> Result<Response<HoldCopyResponse>, Status> {
        self.tier.writers().hold_copy(request.into_inner()).await?;
        Ok(Response::new(HoldCopyResponse {}))
    }

    async fn hold_copies(
        &self,
        request: Request<HoldCopiesRequest>,
    ) -> Result<Response<HoldCopiesResponse>, Status> {
        let refusals = self.tier.writers().hold_copies(request.into_inner().copies).await;
        Ok(Response::new(HoldCopiesResponse { refusals }))
    }

    async fn read_pending_result(
        &self,
        request: Request<ReadPendingResultRequest>,
    ) -> Result<Response<ReadPendingResultResponse>, Status> {
        let ReadPendingResultRequest { instance_name, action } = request.into_inner();
        let action = action.as_ref().and_then(wire::read_digest);
        let action =
            action.ok_or_else(|| Status::invalid_argument("action is missing or invalid"))?;
        let result = self.tier.writers().own_result(&instance(&instance_name)?, action).await;
        let result = result.map(|result| result.encode_to_vec().into());
        Ok(Response::new(ReadPendingResultResponse { result }))
    }
}

fn instance(name: &str) -> Result<InstanceName, Status> {
    name.parse().map_err(|error| Status::invalid_argument(format!("instance_name: {error}")))
}
