//! Both sides of the gRPC service `bbb.peer.v1.SharedObjects`, through which a node that has lost
//! the bucket still reads revocations, cutoffs and the like (ADR 137), and the leader polls for
//! all nodes (ADR 160).

mod results;

use std::{future::ready, sync::Arc, time::Duration};

use bbb_bucket::{Bucket, BucketPeers, NodeMark};
use bbb_membership::{ClusterView, MemberId};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use prost::Message as _;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::{
    Connections, Introductions,
    call::WaitsFor,
    proto::{
        SharedObject, SharedObjectNames, SharedObjectsRequest, StoredResultRequest,
        shared_objects_server::{SharedObjects, SharedObjectsServer},
    },
    wire,
};

/// The most peers that are asked for one read. If the bucket is down for all, each of them fails.
const MAX_ASKED: usize = 8;
/// More than one, so that a frozen peer delays no read.
const ASKED_AT_ONCE: usize = 2;
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

impl Introductions {
    /// The nodes in `view`, as readers of the bucket for this one.
    pub fn reading_peers(&self, view: watch::Receiver<Arc<ClusterView>>) -> ReadingPeers {
        ReadingPeers { view, connections: Arc::clone(&self.connections), mark: self.mark }
    }

    /// The service for peers. It serves the bucket's settings, and the objects in `folders`.
    pub fn shared_objects_service(
        &self,
        folders: &'static [&'static str],
    ) -> SharedObjectsServer<SharedObjectsService> {
        SharedObjectsServer::new(SharedObjectsService { bucket: Arc::clone(&self.bucket), folders })
    }
}

/// The client of `bbb.peer.v1.SharedObjects`.
#[derive(Clone)]
pub struct ReadingPeers {
    view: watch::Receiver<Arc<ClusterView>>,
    connections: Arc<Connections>,
    mark: NodeMark,
}

impl ReadingPeers {
    /// The nodes to ask, in order, each with the mark that it must find. They include those that
    /// are no members, because a node that has lost the bucket cannot admit one that has restarted.
    fn candidates(&self) -> Vec<(MemberId, Option<String>)> {
        let view = Arc::clone(&self.view.borrow());
        let members =
            view.others().map(|member| (member.properties.is_leaving, (member.id.clone(), None)));
        let mark = Some(self.mark.to_string());
        let others = view.unreachable().iter().map(|(id, _)| (false, (id.clone(), mark.clone())));
        let mut nodes = Vec::from_iter(members.chain(others));
        // A node that has stepped aside says that it is leaving, and may have lost the bucket too.
        nodes.sort_by_cached_key(|(is_leaving, _)| (*is_leaving, bbb_sync::random()));
        nodes.into_iter().map(|(_, node)| node).take(MAX_ASKED).collect()
    }

    /// `request` gets the mark that the callee must find.
    async fn first_answer<Q, A>(
        &self,
        path: &'static str,
        request: impl Fn(Option<String>) -> Q,
    ) -> Option<A>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let ask = |(node, bucket_mark)| {
            let peer = self.connections.to(&node);
            let request = request(bucket_mark);
            async move { peer.call(peer.force_permits(), path, request, CALL_TIMEOUT).await.ok() }
        };
        let answers = stream::iter(self.candidates()).map(ask).buffer_unordered(ASKED_AT_ONCE);
        answers.filter_map(ready).next().await
    }
}

#[tonic::async_trait]
impl BucketPeers for ReadingPeers {
    async fn get(&self, name: &str) -> Option<Option<Bytes>> {
        let request = |bucket_mark| SharedObjectsRequest { name: name.to_owned(), bucket_mark };
        let answer = self.first_answer("/bbb.peer.v1.SharedObjects/Get", request).await;
        answer.map(|SharedObject { content }| content)
    }

    async fn poll_leader(&self, name: &str) -> Option<Option<Bytes>> {
        let view = Arc::clone(&self.view.borrow());
        let leader = Some(&view.leader().id).filter(|leader| *leader != view.me())?;
        let request = SharedObjectsRequest { name: name.to_owned(), bucket_mark: None };
        let path = "/bbb.peer.v1.SharedObjects/Poll";
        let answer =
            self.connections.call(leader, WaitsFor::Node, path, request, CALL_TIMEOUT).await;
        answer.ok().map(|SharedObject { content }| content)
    }

    async fn list(&self, folder: &str) -> Option<Vec<String>> {
        let request = |bucket_mark| SharedObjectsRequest { name: folder.to_owned(), bucket_mark };
        let answer = self.first_answer("/bbb.peer.v1.SharedObjects/List", request).await;
        answer.map(|SharedObjectNames { names }| names)
    }
}

/// Implements `bbb.peer.v1.SharedObjects`.
#[derive(Debug)]
pub struct SharedObjectsService {
    bucket: Arc<Bucket>,
    folders: &'static [&'static str],
}

impl SharedObjectsService {
    async fn check(&self, folder: &str, mark: Option<String>) -> Result<(), Status> {
        if folder != Bucket::SETTINGS_FOLDER && !self.folders.contains(&folder) {
            return Err(Status::permission_denied("this folder is not shared"));
        }
        self.check_mark(mark).await
    }

    async fn check_mark(&self, mark: Option<String>) -> Result<(), Status> {
        let Some(mark) = mark else { return Ok(()) };
        let mark = mark.parse().map_err(|_| Status::invalid_argument("the mark is malformed"))?;
        let has_mark = self.bucket.has_mark(mark).await.map_err(unavailable)?;
        has_mark.then_some(()).ok_or_else(|| Status::failed_precondition("the buckets differ"))
    }
}

#[tonic::async_trait]
impl SharedObjects for SharedObjectsService {
    async fn get(
        &self,
        request: Request<SharedObjectsRequest>,
    ) -> Result<Response<SharedObject>, Status> {
        let SharedObjectsRequest { name, bucket_mark } = request.into_inner();
        self.check(name.rsplit_once('/').unwrap_or_default().0, bucket_mark).await?;
        let content = self.bucket.read_for_peer(&name).await.map_err(unavailable)?;
        Ok(Response::new(SharedObject { content }))
    }

    async fn poll(
        &self,
        request: Request<SharedObjectsRequest>,
    ) -> Result<Response<SharedObject>, Status> {
        let SharedObjectsRequest { name, bucket_mark } = request.into_inner();
        self.check(name.rsplit_once('/').unwrap_or_default().0, bucket_mark).await?;
        let polled = self.bucket.poll_for_peer(&name).await;
        let content = polled.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(SharedObject { content }))
    }

    async fn list(
        &self,
        request: Request<SharedObjectsRequest>,
    ) -> Result<Response<SharedObjectNames>, Status> {
        let SharedObjectsRequest { name, bucket_mark } = request.into_inner();
        self.check(&name, bucket_mark).await?;
        let names = self.bucket.list_for_peer(&name).await.map_err(unavailable)?;
        Ok(Response::new(SharedObjectNames { names }))
    }

    async fn get_result(
        &self,
        request: Request<StoredResultRequest>,
    ) -> Result<Response<SharedObject>, Status> {
        let StoredResultRequest { instance_name, action, bucket_mark } = request.into_inner();
        let key = instance_name.parse().ok().zip(action.as_ref().and_then(wire::read_digest));
        let (instance, action) =
            key.ok_or_else(|| Status::invalid_argument("the key is malformed"))?;
        self.check_mark(bucket_mark).await?;
        let result = self.bucket.action_cache(&instance).get(action).await.map_err(unavailable)?;
        Ok(Response::new(SharedObject {
            content: result.map(|found| found.encode_to_vec().into()),
        }))
    }
}

fn unavailable(error: bbb_store::Error) -> Status {
    Status::unavailable(error.to_string())
}
