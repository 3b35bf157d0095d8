//! What the right `work` opens. These tests speak the protocol by hand, as a worker that has been
//! taken over would.

use std::assert_matches;

use bbb_reapi::{
    TICKET_HEADER,
    proto::{
        bytestream::{ReadRequest, byte_stream_client::ByteStreamClient},
        longrunning::{CancelOperationRequest, operations_client::OperationsClient},
        reapi::{
            self, ExecuteResponse, action_cache_client::ActionCacheClient,
            content_addressable_storage_client::ContentAddressableStorageClient,
            execution_client::ExecutionClient,
        },
    },
};
use bbb_scheduler::{FromWorker, Lease, Outcome, Task, ToWorker, WorkerOffer};
use bbb_work_wire::{
    EXTERNAL_PROTOCOL, Write as _,
    proto::{self, FromExternal, ToExternal, answer::Answer, from_external, to_external},
    read,
};
use futures::{StreamExt as _, stream};
use prost::Message as _;
use tokio::sync::mpsc;
use tonic::{Code, Request, Status, Streaming, client::Grpc};
use tonic_prost::ProstCodec;

use super::{
    super::{action, code},
    POLICY, PolicyFile, Running, worker_of,
};
use crate::{
    rig::{Node, files},
    servers::{ARCHITECTURE, http_server, registry_answers},
};

/// A worker's stream, which sends a heartbeat for each message that it reads.
struct Stream {
    to: mpsc::UnboundedSender<FromExternal>,
    from: Streaming<ToExternal>,
    /// The operations of the holdings that the node has accepted.
    known: usize,
}

struct Leased {
    lease: Lease,
    task: Task,
    ticket: proto::LeaseTicket,
}

fn hello(name: &str, holdings: Vec<proto::SealedHolding>) -> proto::Hello {
    proto::Hello {
        protocol: EXTERNAL_PROTOCOL,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        offer: Some(WorkerOffer::of(name, 1).into()),
        holdings,
    }
}

fn signed<T>(token: &str, ticket: Option<&str>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("x-build-key", token.parse().unwrap());
    ticket.map(|ticket| request.metadata_mut().insert(TICKET_HEADER, ticket.parse().unwrap()));
    request
}

impl Stream {
    async fn open(node: &Node, token: &str, hello: proto::Hello) -> Result<Self, Status> {
        let (to, mut queued) = mpsc::unbounded_channel();
        let first = FromExternal {
            message: Some(from_external::Message::Hello(hello)),
            ..Default::default()
        };
        let messages = stream::iter([first]).chain(stream::poll_fn(move |it| queued.poll_recv(it)));
        let mut client = Grpc::new(node.channel());
        client.ready().await.unwrap();
        let path = "/bbb.peer.v1.ExternalWorkers/Attach".parse().unwrap();
        let response = client.streaming(signed(token, None, messages), path, ProstCodec::default());
        let mut stream = Self { to, from: response.await?.into_inner(), known: 0 };
        let Some(to_external::Message::Welcome(welcome)) = stream.next().await.message else {
            panic!("no welcome")
        };
        Ok(Self { known: welcome.known.len(), ..stream })
    }

    async fn next(&mut self) -> ToExternal {
        self.to.send(FromExternal::default()).unwrap();
        self.from.message().await.unwrap().unwrap()
    }

    async fn lease(&mut self) -> Leased {
        loop {
            if let ToExternal { message: Some(to_external::Message::Order(order)), mut tickets } =
                self.next().await
                && let ToWorker::Run(lease, task) = read(order).unwrap()
            {
                return Leased { lease, task: *task, ticket: tickets.remove(0) };
            }
        }
    }

    /// Reports a cacheable success, which says that the member `a` made it.
    fn finish(&self, lease: Lease, stdout: Option<reapi::Digest>) {
        let metadata = reapi::ExecutedActionMetadata { worker: "a".into(), ..Default::default() };
        let result = reapi::ActionResult {
            execution_metadata: Some(metadata),
            stdout_digest: stdout,
            ..Default::default()
        };
        let response =
            ExecuteResponse { result: Some(result), cached_result: true, ..Default::default() };
        let report = FromWorker::Done(lease, Outcome::Decided(response.encode_to_vec().into()));
        let facts = proto::RunFacts { is_cacheable: true, is_hermetic: true, ..Default::default() };
        let message = report.write().map(from_external::Message::Report);
        self.to.send(FromExternal { message, facts: Some(facts), ..Default::default() }).unwrap();
    }

    async fn revocation(&mut self) -> Lease {
        loop {
            if let Some(to_external::Message::Order(order)) = self.next().await.message
                && let ToWorker::Revoke(lease) = read(order).unwrap()
            {
                return lease;
            }
        }
    }

    /// Also shows that the node has read all earlier messages.
    async fn ask_for_image(&mut self, leased: &Leased) -> Answer {
        self.send_image_question(leased, "docker://registry.invalid/private");
        self.answer().await.0
    }

    fn send_image_question(&self, leased: &Leased, reference: &str) {
        let question = proto::question::Question::Image(proto::ImageQuestion {
            operation: leased.ticket.operation.clone(),
            reference: reference.into(),
            architecture: ARCHITECTURE.into(),
            ..Default::default()
        });
        let message =
            from_external::Message::Question(proto::Question { id: 1, question: Some(question) });
        self.to.send(FromExternal { message: Some(message), ..Default::default() }).unwrap();
    }

    /// The next answer, and the tickets that come with it.
    async fn answer(&mut self) -> (Answer, Vec<proto::LeaseTicket>) {
        loop {
            let ToExternal { message, tickets } = self.next().await;
            if let Some(to_external::Message::Answer(answer)) = message {
                return (answer.answer.unwrap(), tickets);
            }
        }
    }
}

/// The outcome of reading a blob, which must be the same by `ByteStream` and in a batch.
async fn read_blob(
    node: &Node,
    token: &str,
    ticket: Option<&str>,
    instance: &str,
    content: &str,
) -> Code {
    let digest = action(content);
    let resource_name = format!("{instance}/blobs/{}/{}", digest.hash, digest.size_bytes)
        .trim_start_matches('/')
        .into();
    let request = signed(token, ticket, ReadRequest { resource_name, ..Default::default() });
    let streamed = code(ByteStreamClient::new(node.channel()).read(request).await);
    let request = reapi::BatchReadBlobsRequest {
        instance_name: instance.into(),
        digests: vec![digest],
        ..Default::default()
    };
    let batch = ContentAddressableStorageClient::new(node.channel())
        .batch_read_blobs(signed(token, ticket, request))
        .await;
    let batched = batch.map_or_else(
        |status| status.code(),
        |it| it.get_ref().responses[0].status.clone().unwrap_or_default().code.into(),
    );
    assert_eq!(streamed, batched);
    streamed
}

/// A node, the tokens of two workers, and an action that the first one has.
async fn leased_action(policy: &PolicyFile) -> (Node, [String; 2], Running, Stream, Leased) {
    let mut node = policy.node_without_slots().await;
    let [ci, one, two] = ["ci", "worker/one", "worker/two"].map(|name| node.new_token(name));
    node.acting_as(&ci).upload(&files([("other", "secret")]), "true", Default::default()).await;
    let mut stream = Stream::open(&node, &one, hello("w", Vec::new())).await.unwrap();
    let running = Running::start(&node, "true", Default::default()).await;
    let leased = stream.lease().await;
    (node, [one, two], running, stream, leased)
}

#[tokio::test]
async fn a_ticket_opens_the_inputs_of_its_lease_for_its_worker_until_the_lease_ends() {
    let policy = PolicyFile::new(POLICY);
    let (node, [one, two], running, mut stream, leased) = leased_action(&policy).await;
    let ticket = Some(&*leased.ticket.ticket);
    let ci = node.token.clone().unwrap();
    for (token, ticket, instance, content, expected) in [
        (&one, ticket, "", "input", Code::Ok),
        (&one, ticket, "", "secret", Code::PermissionDenied),
        (&ci, None, "", "secret", Code::Ok),
        (&one, ticket, "other", "input", Code::PermissionDenied),
        (&one, None, "", "input", Code::PermissionDenied),
        (&one, Some("AAAA"), "", "input", Code::Unauthenticated),
        (&two, ticket, "", "input", Code::Unauthenticated),
    ] {
        assert_eq!(
            read_blob(&node, token, ticket, instance, content).await,
            expected,
            "{instance:?} {content}"
        );
    }
    stream.finish(leased.lease, None);
    running.response().await;
    // Skips the renewals from before the end.
    stream.ask_for_image(&leased).await;
    while find_missing(&node, &one, ticket).await == Code::Ok {
        assert_eq!(stream.next().await.tickets, []);
    }
    assert_eq!(read_blob(&node, &one, ticket, "", "input").await, Code::Unauthenticated);
}

async fn find_missing(node: &Node, token: &str, ticket: Option<&str>) -> Code {
    let request = signed(token, ticket, reapi::FindMissingBlobsRequest::default());
    code(ContentAddressableStorageClient::new(node.channel()).find_missing_blobs(request).await)
}

#[tokio::test]
async fn a_ticket_opens_no_result_no_tree_no_execution_and_no_other_image() {
    let policy = PolicyFile::new(POLICY);
    let (node, [one, _], _running, mut stream, leased) = leased_action(&policy).await;
    let ticket = Some(&*leased.ticket.ticket);
    let digest = Some(bbb_reapi::ToProto::to_proto(&leased.task.submission.key.action));
    let mut results = ActionCacheClient::new(node.channel());
    let mut blobs = ContentAddressableStorageClient::new(node.channel());
    let get = reapi::GetActionResultRequest { action_digest: digest.clone(), ..Default::default() };
    let update = reapi::UpdateActionResultRequest {
        action_digest: digest.clone(),
        action_result: Some(Default::default()),
        ..Default::default()
    };
    let tree = reapi::GetTreeRequest { root_digest: digest.clone(), ..Default::default() };
    let split =
        reapi::SplitBlobRequest { blob_digest: Some(action("secret")), ..Default::default() };
    let execute = reapi::ExecuteRequest { action_digest: digest, ..Default::default() };
    let codes = [
        code(results.get_action_result(signed(&one, ticket, get)).await),
        code(results.update_action_result(signed(&one, ticket, update)).await),
        code(blobs.get_tree(signed(&one, ticket, tree)).await),
        code(blobs.split_blob(signed(&one, ticket, split)).await),
        code(ExecutionClient::new(node.channel()).execute(signed(&one, ticket, execute)).await),
    ];
    assert_eq!(codes, [Code::PermissionDenied; 5]);
    let answer = stream.ask_for_image(&leased).await;
    assert_matches!(&answer, Answer::Refused(why) if why.contains("only the action's image"));
}

#[tokio::test]
async fn an_image_that_resolves_after_the_revocation_of_its_lease_brings_no_ticket() {
    let (notify, mut requests) = mpsc::unbounded_channel();
    let (hold, held) = std::sync::mpsc::channel::<()>();
    let answer = registry_answers(None);
    let registry = http_server(move |head| {
        notify.send(()).unwrap();
        let _released = held.recv();
        answer(head)
    });
    let image = format!("docker://{registry}/tools");
    let policy = PolicyFile::new(POLICY);
    let allowed = format!("--allowed_images={registry}");
    let default = format!("--default_image={image}");
    let mut node =
        Node::start(&[&policy.flags[0], &policy.flags[1], "--worker_slots=0", &allowed, &default])
            .await;
    let [ci, one] = ["ci", "worker/one"].map(|name| node.new_token(name));
    let mut stream = Stream::open(&node, &one, hello("w", Vec::new())).await.unwrap();
    let mut running = Running::start(node.acting_as(&ci), "true", Default::default()).await;
    let leased = stream.lease().await;
    stream.send_image_question(&leased, &image);
    requests.recv().await.unwrap();

    let name = running.0.message().await.unwrap().unwrap().name;
    let cancel = node.signed(CancelOperationRequest { name });
    OperationsClient::new(node.channel()).cancel_operation(cancel).await.unwrap();
    assert_eq!(stream.revocation().await, leased.lease);
    drop(hold);
    let (answer, tickets) = stream.answer().await;
    assert_matches!(answer, Answer::Image(_));
    assert_eq!(tickets, []);
}

#[tokio::test]
async fn only_a_lease_in_force_takes_a_result_and_the_node_says_who_made_it() {
    let policy = PolicyFile::new(POLICY);
    let (node, [_, two], running, mut stream, leased) = leased_action(&policy).await;
    let key = bbb_reapi::ToProto::to_proto(&leased.task.submission.key.action);
    let holding = proto::SealedHolding {
        ticket: leased.ticket.ticket.clone(),
        sealed_task: leased.ticket.sealed_task.clone(),
        progress: 2,
    };
    let draining = WorkerOffer { is_draining: true, ..WorkerOffer::of("w", 1) };
    let stolen = proto::Hello { offer: Some(draining.into()), ..hello("w", vec![holding]) };
    let mut thief = Stream::open(&node, &two, stolen).await.unwrap();
    assert_eq!(thief.known, 0);
    thief.finish(leased.lease, None);
    assert_matches!(thief.ask_for_image(&leased).await, Answer::Failed(_));
    assert_eq!(node.read_result("", key.clone()).await, Code::NotFound);

    // A result whose output is not stored fails the attempt, which ends its lease.
    stream.finish(leased.lease, Some(action("never stored")));
    let second = stream.lease().await;
    stream.finish(leased.lease, None);
    stream.ask_for_image(&second).await;
    assert_eq!(node.read_result("", key.clone()).await, Code::NotFound);

    stream.finish(second.lease, None);
    let response = running.response().await;
    assert_eq!((worker_of(&response), response.cached_result), ("w@worker/one", false));
    assert_eq!(node.read_result("", key).await, Code::Ok);
}

#[tokio::test]
async fn a_worker_never_sees_the_login_for_a_registry() {
    let policy = PolicyFile::new(POLICY);
    let mut node = policy.node_without_slots().await;
    let [ci, one] = ["ci", "worker/one"].map(|name| node.new_token(name));
    let mut stream = Stream::open(&node, &one, hello("w", Vec::new())).await.unwrap();
    let request = node.acting_as(&ci).upload(&files([]), "true", Default::default()).await;
    let mut request = node.signed(request);
    for (name, value) in [
        ("x-buildbuddy-platform.container-registry-username", "user"),
        ("x-buildbuddy-platform.container-registry-password", "hunter2"),
    ] {
        request.metadata_mut().insert(name, value.parse().unwrap());
    }
    let _updates = ExecutionClient::new(node.channel()).execute(request).await.unwrap();
    let Leased { task, ticket, .. } = stream.lease().await;
    let seen = [proto::Task::from(task).encode_to_vec(), ticket.encode_to_vec()].concat();
    assert!(!String::from_utf8_lossy(&seen).contains("hunter2"));
}

#[tokio::test]
async fn another_version_and_the_name_of_another_worker_are_refused() {
    let policy = PolicyFile::new(POLICY);
    let node = policy.node_without_slots().await;
    let token = node.new_token("worker/one");
    for (hello, cause) in [
        (proto::Hello { protocol: 99, ..hello("w", Vec::new()) }, "version 99 of the protocol"),
        (hello("w@worker/two", Vec::new()), "--node_name must have"),
    ] {
        let refusal = Stream::open(&node, &token, hello).await.err().unwrap();
        assert!(refusal.message().contains(cause), "{refusal:?}");
    }
}
