//! Fetches of remote assets at the nodes that own them.
//!
//! `rig.cede_ownership(node, owner)` makes `node` believe that `owner` owns every asset.
//! `Rig::bounded` uses the production timeouts, and `Rig::of` longer ones.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bbb_digest::{Digest, Function};
use bbb_node_rpc::{PeerTimeouts, assets::Asset};
use bbb_reapi::proto::asset::{
    FetchBlobRequest, FetchBlobResponse, FetchDirectoryRequest, FetchDirectoryResponse,
    fetch_server::Fetch,
};
use futures::{FutureExt as _, future::join_all};
use tonic::{Request, Response, Status};

use crate::{
    link::State,
    rig::{Rig, ends, scaled_timeouts, until},
};

/// A fetch timeout that no test reaches.
const LONG: Duration = Duration::from_secs(600);

/// A mock Fetch service for the fetches that a node owns.
#[derive(Debug, Default)]
pub(crate) struct Origin {
    behaviour: Mutex<Behaviour>,
    request_count: AtomicUsize,
}

#[derive(Clone, Copy, Debug, Default)]
enum Behaviour {
    #[default]
    Succeeds,
    Refuses,
    Hangs,
}

impl Origin {
    fn behave(&self, behaviour: Behaviour) {
        *self.behaviour.lock().unwrap() = behaviour;
    }

    fn request_count(&self) -> usize {
        self.request_count.load(Ordering::Relaxed)
    }

    async fn answer(&self) -> Result<(), Status> {
        self.request_count.fetch_add(1, Ordering::Relaxed);
        let behaviour = *self.behaviour.lock().unwrap();
        match behaviour {
            Behaviour::Succeeds => Ok(()),
            Behaviour::Refuses => Err(Status::resource_exhausted("too many fetches are under way")),
            Behaviour::Hangs => std::future::pending().await,
        }
    }
}

#[async_trait]
impl Fetch for Origin {
    async fn fetch_blob(
        &self,
        request: Request<FetchBlobRequest>,
    ) -> Result<Response<FetchBlobResponse>, Status> {
        self.answer().await?;
        let uri = request.into_inner().uris.concat();
        Ok(Response::new(FetchBlobResponse { uri, ..FetchBlobResponse::default() }))
    }

    async fn fetch_directory(
        &self,
        request: Request<FetchDirectoryRequest>,
    ) -> Result<Response<FetchDirectoryResponse>, Status> {
        self.answer().await?;
        let uri = request.into_inner().uris.concat();
        Ok(Response::new(FetchDirectoryResponse { uri, ..FetchDirectoryResponse::default() }))
    }
}

/// Makes node `of` forward a blob fetch to its owner. Returns the URI in the response, or `None` if
/// the node has to fetch the asset itself.
async fn fetch(rig: &Rig, of: &str, timeout: Duration) -> Option<String> {
    let key = Digest::of(Function::Sha256, b"any");
    let request = FetchBlobRequest {
        uris: vec!["https://files.example/x".to_owned()],
        ..FetchBlobRequest::default()
    };
    let answer = rig.node(of).assets.fetch(Asset::Blob, key, request, timeout).await;
    answer.map(|answer: FetchBlobResponse| answer.uri)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_fetches_for_all() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let names = ["a", "b", "c"];
    let fetches = join_all(names.map(|name| fetch(&rig, name, LONG))).await;
    let urls = fetches.iter().flatten().collect::<Vec<_>>();
    assert_eq!(urls, [&"https://files.example/x"; 2], "the owner fetches the asset itself");
    let request_count = names.map(|name| rig.node(name).origin.request_count());
    assert!(
        request_count.contains(&2) && request_count.iter().sum::<usize>() == 2,
        "{request_count:?}"
    );
    // Directories have a call of their own.
    rig.cede_ownership("a", "b");
    let request = FetchDirectoryRequest { uris: vec!["x:y".to_owned()], ..Default::default() };
    let key = Digest::of(Function::Sha256, b"any");
    let answer = rig.node("a").assets.fetch(Asset::Directory, key, request, LONG).await;
    assert_eq!(answer.map(|answer: FetchDirectoryResponse| answer.uri).as_deref(), Some("x:y"));
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_that_was_late_for_another_call_still_fetches() {
    let bounds = PeerTimeouts { hint_batch: Duration::from_millis(50), ..scaled_timeouts(20) };
    let rig = Rig::with(&["a", "b"], bounds).await;
    rig.cede_ownership("a", "b");
    assert!(fetch(&rig, "a", LONG).await.is_some(), "the nodes are connected");
    rig.node("b").link.set(State::Hung);
    // The write waits until its hint to the owner has timed out.
    let (digest, bytes) = rig.blob_of(&["b"], 500_000);
    rig.node("a").cas().put(digest, bytes.into()).await.unwrap();
    rig.node("b").link.set(State::Whole);
    assert_eq!(fetch(&rig, "a", LONG).await.as_deref(), Some("https://files.example/x"));
}

#[tokio::test(flavor = "multi_thread")]
async fn falls_back_when_the_owner_refuses() {
    let rig = Rig::of(&["a", "b"]).await;
    rig.cede_ownership("a", "b");
    let origin = &rig.node("b").origin;
    origin.behave(Behaviour::Refuses);
    assert_eq!(fetch(&rig, "a", LONG).await, None);
    // An error status does not open the breaker.
    origin.behave(Behaviour::Succeeds);
    assert!(fetch(&rig, "a", LONG).await.is_some());
    assert_eq!(origin.request_count(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn hanging_fetch_times_out_without_opening_the_breaker() {
    let rig = Rig::punctual(&["a", "b"]).await;
    rig.cede_ownership("a", "b");
    let node = rig.node("b");
    let timeout = Duration::from_millis(300);
    node.origin.behave(Behaviour::Hangs);
    assert_eq!(ends(fetch(&rig, "a", timeout)).await, None);
    assert_eq!(node.origin.request_count(), 1);
    // Only the fetch hangs, so the node still gets other requests.
    let before = rig.node("a").peers.stats().skipped_by_breaker;
    rig.node("a").read(&rig.stored(&["b"], 5_000).await).await;
    node.origin.behave(Behaviour::Succeeds);
    assert!(fetch(&rig, "a", timeout).await.is_some());
    assert_eq!(
        (rig.node("a").peers.stats().skipped_by_breaker, node.origin.request_count()),
        (before, 2)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn falls_back_when_the_owner_dies_during_a_fetch() {
    let deaths = [State::Cut, State::Hung].map(|state| async move {
        let rig = Rig::bounded(&["a", "b"]).await;
        rig.cede_ownership("a", "b");
        let node = rig.node("b");
        node.origin.behave(Behaviour::Hangs);
        let dying = async {
            until(|| node.origin.request_count() == 1).await;
            node.link.set(state);
        };
        // Keepalive pings detect a connection that hangs.
        let (fetched, ()) = tokio::join!(ends(fetch(&rig, "a", LONG)), dying);
        assert_eq!(fetched, None);
    });
    join_all(deaths).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_owner_times_out_once_and_is_then_skipped() {
    let rig = Rig::bounded(&["a", "b"]).await;
    rig.cede_ownership("a", "b");
    rig.node("b").link.set(State::Hung);
    let fetches = ends(join_all((0..50).map(|_| fetch(&rig, "a", LONG)))).await;
    assert!(fetches.iter().all(Option::is_none));
    assert_eq!(fetch(&rig, "a", LONG).now_or_never(), Some(None), "the next one does not wait");
    assert_eq!(rig.node("b").origin.request_count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_fetches_leave_streams_for_blob_reads() {
    let rig = Rig::of(&["a", "b"]).await;
    rig.cede_ownership("a", "b");
    rig.node("b").origin.behave(Behaviour::Hangs);
    let waiting = join_all((0..2_000).map(|_| fetch(&rig, "a", LONG)));
    let reading = async {
        // A node forwards at most 256 fetches at a time (`MAX_FORWARDED`).
        until(|| rig.node("b").origin.request_count() >= 256).await;
        rig.node("a").read(&rig.stored(&["b"], 5_000).await).await;
        rig.node("b").link.set(State::Cut);
    };
    let (waited, ()) = tokio::join!(waiting, reading);
    assert!(waited.iter().all(Option::is_none));
    assert_eq!(rig.node("b").origin.request_count(), 256);
}
