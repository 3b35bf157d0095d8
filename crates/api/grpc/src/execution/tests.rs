//! `Execution` and `Operations` over a real scheduler, with stores in memory and a worker that runs
//! no command.

use std::{
    assert_matches,
    collections::HashMap,
    fmt,
    net::SocketAddr,
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use bbb_access::AccessRules;
use bbb_digest::{Digest, Function, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_port::Port;
use bbb_reapi::{
    REQUEST_METADATA_HEADER, ToProto as _,
    proto::{
        longrunning::{
            CancelOperationRequest, DeleteOperationRequest, GetOperationRequest,
            ListOperationsRequest, WaitOperationRequest, operation,
            operations_client::OperationsClient,
        },
        protobuf,
        reapi::{
            self, ActionResult, ExecuteOperationMetadata, ExecuteResponse,
            execution_client::ExecutionClient, execution_stage::Value as WireStage,
        },
    },
    to_duration,
};
use bbb_scheduler::{
    Demand, FromWorker, Lease, Outcome, Progress, Scheduler, Task, ToWorker, WorkerConnection,
    WorkerOffer, core::Limits,
};
use bbb_store::{
    ActionCache, Blob, Cas, Content, Encoding, Error, Instances, ReadOptions, Source,
    SourceContent, Stores, TreeCache, Trees,
};
use bytes::Bytes;
use prost::Message as _;
use tokio::net::TcpListener;
use tonic::{Code, IntoRequest, metadata::MetadataValue, transport::Channel};
use tonic_types::StatusExt as _;

use super::*;
use crate::{Budgets, Services, Settings, operations::Operations as OperationsService};

const F: Function = Function::Sha256;

/// Stores of one instance in memory.
#[derive(Debug, Default)]
pub(super) struct MemoryStore {
    blobs: Mutex<HashMap<Digest, Bytes>>,
    results: Mutex<HashMap<Digest, Arc<ActionResult>>>,
}

impl fmt::Display for MemoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("memory")
    }
}

#[dyn_async]
impl Cas for MemoryStore {
    async fn get(&self, digest: Digest, range: ReadOptions) -> bbb_store::Result<Blob> {
        let bytes = self.blobs.lock().unwrap().get(&digest).cloned();
        let bytes = bytes.ok_or(Error::Missing(digest))?;
        let range = range.within(digest.size_bytes());
        let content = Content::Bytes(bytes.slice(range.start as usize..range.end as usize));
        Ok(Blob { size_bytes: digest.size_bytes(), encoding: Encoding::Identity, content })
    }

    async fn put(&self, digest: Digest, source: Source) -> bbb_store::Result<()> {
        let SourceContent::Bytes(bytes) = source.content else { panic!("only bytes here") };
        self.blobs.lock().unwrap().insert(digest, bytes);
        Ok(())
    }

    async fn find_missing(&self, digests: &[Digest]) -> bbb_store::Result<Vec<Digest>> {
        let blobs = self.blobs.lock().unwrap();
        Ok(digests.iter().filter(|d| !d.is_empty() && !blobs.contains_key(d)).copied().collect())
    }
}

#[dyn_async]
impl ActionCache for MemoryStore {
    async fn get(&self, action: Digest) -> bbb_store::Result<Option<Arc<ActionResult>>> {
        Ok(self.results.lock().unwrap().get(&action).cloned())
    }

    async fn put(&self, action: Digest, result: ActionResult) -> bbb_store::Result<()> {
        self.results.lock().unwrap().insert(action, Arc::new(result));
        Ok(())
    }
}

struct Rig {
    group: TaskGroup,
    instances: Arc<Instances>,
    scheduler: Arc<Scheduler>,
    execution: ExecutionClient<Channel>,
    operations: OperationsClient<Channel>,
    /// How many tasks the fake worker has run.
    ran: Arc<AtomicUsize>,
}

/// Starts the services. Unless `enabled`, they answer only from the action cache.
async fn rig(enabled: bool) -> Rig {
    let group = TaskGroup::new("test");
    let trees = Arc::new(TreeCache::new(1 << 20));
    let instances = Arc::new(Instances::new(move |name: &InstanceName| {
        let memory = Arc::new(MemoryStore::default());
        let cas: Arc<dyn Cas> = Arc::<MemoryStore>::clone(&memory);
        let trees = Arc::new(Trees::new(name.clone(), Arc::clone(&cas), Arc::clone(&trees)));
        Stores {
            cas,
            action_cache: memory,
            records: Arc::new(bbb_store::conformance::MemoryRecords::default()),
            trees,
        }
    }));
    let scheduler = Scheduler::start(&group, Limits::default());
    let dispatch: Arc<dyn Dispatch> = Arc::<Scheduler>::clone(&scheduler);
    let settings = ExecutionSettings {
        action_timeout: Duration::from_secs(3600),
        max_action_timeout: Duration::from_secs(7200),
        enabled,
    };
    let gate = Gate::new(AccessRules::open(), Arc::clone(&instances));
    let service = Execution::new(gate.clone(), Arc::clone(&dispatch), settings);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address: SocketAddr = listener.local_addr().unwrap();
    let settings = Settings {
        client_results: true,
        exec_enabled: true,
        tracker: Default::default(),
        max_blob_bytes: 1 << 30,
    };
    let services = Services::new(settings, &Budgets::new(1 << 20, 1 << 20), gate.clone())
        .with_service(service.into_server())
        .with_service(OperationsService::new(gate, dispatch).into_server());
    Port::new(1 << 20, services).serve(listener, &group);
    let channel =
        Channel::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap();
    Rig {
        group,
        instances,
        scheduler,
        execution: ExecutionClient::new(channel.clone()),
        operations: OperationsClient::new(channel),
        ran: Arc::default(),
    }
}

/// A worker that fakes results: it counts, and stores "out" as stdout.
async fn work(mut link: WorkerConnection, instances: Arc<Instances>, ran: Arc<AtomicUsize>) {
    while let Some(order) = link.recv().await {
        let ToWorker::Run(lease, task) = order else { continue };
        link.report(FromWorker::Progress(lease, Progress::Running));
        ran.fetch_add(1, Ordering::SeqCst);
        let cas = instances.get(&task.submission.key.instance).cas;
        let stdout = Digest::of(F, b"out");
        cas.put(stdout, Bytes::from_static(b"out").into()).await.unwrap();
        let result = ActionResult { stdout_digest: Some(stdout.to_proto()), ..Default::default() };
        let response = ExecuteResponse { result: Some(result), ..Default::default() };
        let outcome = Outcome::Decided(response.encode_to_vec().into());
        link.report(FromWorker::Done(lease, outcome));
    }
}

/// The task that the scheduler grants next.
async fn granted(link: &mut WorkerConnection) -> (Lease, Task) {
    match link.recv().await {
        Some(ToWorker::Run(lease, task)) => (lease, *task),
        other => panic!("{other:?}"),
    }
}

impl Rig {
    async fn attach(&self) -> WorkerConnection {
        let platform = [("OSFamily".to_owned(), "linux".to_owned())].into_iter().collect();
        let offer = WorkerOffer { platform, ..WorkerOffer::of("the-worker", 2) };
        self.scheduler.attach(offer, Vec::new()).await.unwrap()
    }

    async fn attach_working(&self) {
        let link = self.attach().await;
        self.group.spawn("worker", work(link, Arc::clone(&self.instances), Arc::clone(&self.ran)));
    }

    async fn store(&self, bytes: Vec<u8>) -> Digest {
        let digest = Digest::of(F, &bytes);
        let cas = self.instances.get(&InstanceName::default()).cas;
        cas.put(digest, bytes.into()).await.unwrap();
        digest
    }

    async fn action(&self, change: impl FnOnce(&mut reapi::Action)) -> ExecuteRequest {
        let command = reapi::Command { arguments: vec!["true".into()], ..Default::default() };
        let command = self.store(command.encode_to_vec()).await;
        let root = self.store(reapi::Directory::default().encode_to_vec()).await;
        let mut action = reapi::Action {
            command_digest: Some(command.to_proto()),
            input_root_digest: Some(root.to_proto()),
            ..Default::default()
        };
        change(&mut action);
        let digest = self.store(action.encode_to_vec()).await;
        ExecuteRequest { action_digest: Some(digest.to_proto()), ..Default::default() }
    }

    async fn execute(
        &self,
        request: impl IntoRequest<ExecuteRequest>,
    ) -> Result<Vec<Operation>, Status> {
        let mut stream = self.execution.clone().execute(request).await?.into_inner();
        let mut all = Vec::new();
        while let Some(operation) = stream.message().await? {
            all.push(operation);
        }
        Ok(all)
    }
}

fn stage(operation: &Operation) -> WireStage {
    let any = operation.metadata.as_ref().unwrap();
    assert_eq!(
        any.type_url,
        "type.googleapis.com/build.bazel.remote.execution.v2.ExecuteOperationMetadata"
    );
    let metadata = ExecuteOperationMetadata::decode(&*any.value).unwrap();
    assert!(metadata.action_digest.is_some());
    assert_eq!(metadata.digest_function, reapi::digest_function::Value::Sha256 as i32);
    metadata.stage()
}

fn response(operation: &Operation) -> ExecuteResponse {
    assert!(operation.done);
    assert_eq!(stage(operation), WireStage::Completed);
    match operation.result.as_ref().unwrap() {
        operation::Result::Response(any) => {
            assert_eq!(
                any.type_url,
                "type.googleapis.com/build.bazel.remote.execution.v2.ExecuteResponse"
            );
            ExecuteResponse::decode(&*any.value).unwrap()
        }
        operation::Result::Error(error) => panic!("{error:?}"),
    }
}

fn named(name: &str) -> WaitExecutionRequest {
    WaitExecutionRequest { name: name.into() }
}

#[tokio::test]
async fn a_lease_carries_the_action_and_its_command() {
    let rig = rig(true).await;
    let mut link = rig.attach().await;
    let _operations = rig.execution.clone().execute(rig.action(|_| {}).await).await.unwrap();
    let (_, Task { submission, .. }) = granted(&mut link).await;
    let action = submission.blobs.get(submission.key.action).unwrap();
    let command = bbb_reapi::Action::decode(F, &action).unwrap().command;
    let command = reapi::Command::decode(submission.blobs.get(command).unwrap()).unwrap();
    assert_eq!(command.arguments, ["true"]);
}

#[tokio::test]
async fn an_action_runs_and_is_found_again() {
    let rig = rig(true).await;
    rig.attach_working().await;
    let request = rig.action(|_| {}).await;
    let all = rig.execute(ExecuteRequest { inline_stdout: true, ..request }).await.unwrap();
    let last = all.last().unwrap();
    assert!(all[..all.len() - 1].iter().all(|operation| !operation.done));
    let result = response(last).result.unwrap();
    assert_eq!(result.stdout_raw, b"out");
    assert!(last.name.starts_with("operations/"));

    let mut again = rig.execution.clone().wait_execution(named(&last.name)).await.unwrap();
    let again = again.get_mut().message().await.unwrap().unwrap();
    assert_eq!(again.name, last.name);
    assert!(response(&again).result.unwrap().stdout_raw.is_empty());

    let mut operations = rig.operations.clone();
    let got = operations.get_operation(GetOperationRequest { name: last.name.clone() }).await;
    assert!(got.unwrap().into_inner().done);
    let delete = DeleteOperationRequest { name: last.name.clone() };
    operations.delete_operation(delete).await.unwrap();
    let gone = rig.execution.clone().wait_execution(named(&last.name)).await.unwrap_err();
    assert_eq!(gone.code(), Code::NotFound);
}

#[tokio::test]
async fn cache_hit_returns_one_finished_operation() {
    let rig = rig(false).await;
    let request = rig.action(|_| {}).await;
    let digest = bbb_reapi::digest(F, request.action_digest.as_ref().unwrap()).unwrap();
    let cache = rig.instances.get(&InstanceName::default()).action_cache;
    let stdout = rig.store(b"hello".to_vec()).await;
    let result =
        ActionResult { exit_code: 3, stdout_digest: Some(stdout.to_proto()), ..Default::default() };
    cache.put(digest, result.clone()).await.unwrap();
    let all = rig.execute(request.clone()).await.unwrap();
    assert_eq!(all.len(), 1);
    let cached = response(&all[0]);
    assert!(cached.cached_result);
    assert_eq!(cached.result, Some(result));
    let inlined = rig.execute(ExecuteRequest { inline_stdout: true, ..request.clone() }).await;
    assert_eq!(response(&inlined.unwrap()[0]).result.unwrap().stdout_raw, b"hello");
    // Execution is disabled, so `skip_cache_lookup` fails.
    let skipped = rig.execute(ExecuteRequest { skip_cache_lookup: true, ..request }).await;
    let status = skipped.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition);
    assert!(status.message().contains("--worker_slots"));
}

#[tokio::test]
async fn only_bazel_gets_small_streams_without_asking() {
    let rig = rig(false).await;
    let request = rig.action(|_| {}).await;
    let digest = bbb_reapi::digest(F, request.action_digest.as_ref().unwrap()).unwrap();
    let result = ActionResult {
        stdout_digest: Some(rig.store(vec![b'.'; 20_000]).await.to_proto()),
        stderr_digest: Some(rig.store(b"warning".to_vec()).await.to_proto()),
        ..Default::default()
    };
    let cache = rig.instances.get(&InstanceName::default()).action_cache;
    cache.put(digest, result.clone()).await.unwrap();
    for (tool, stderr) in [("bazel", "warning"), ("buck2", "")] {
        let tool = reapi::ToolDetails { tool_name: tool.into(), tool_version: "9.0.0".into() };
        let metadata = reapi::RequestMetadata { tool_details: Some(tool), ..Default::default() };
        let value = MetadataValue::from_bytes(&metadata.encode_to_vec());
        let mut request = request.clone().into_request();
        request.metadata_mut().insert_bin(REQUEST_METADATA_HEADER, value);
        let answered = response(&rig.execute(request).await.unwrap()[0]).result;
        assert_eq!(answered, Some(ActionResult { stderr_raw: stderr.into(), ..result.clone() }));
    }
}

#[tokio::test]
async fn reports_all_missing_inputs_together() {
    let rig = rig(true).await;
    let absent = |text: String| Digest::of(F, text.as_bytes());
    for count in [3, 300] {
        let files = (0..count).map(|index| reapi::FileNode {
            name: format!("f{index:04}"),
            digest: Some(absent(format!("file {index}")).to_proto()),
            ..Default::default()
        });
        let directories = vec![reapi::DirectoryNode {
            name: "d".into(),
            digest: Some(absent("directory".into()).to_proto()),
        }];
        let root = reapi::Directory { files: files.collect(), directories, ..Default::default() };
        let root = rig.store(root.encode_to_vec()).await;
        let command = absent("command".into());
        let request = rig
            .action(|action| {
                action.input_root_digest = Some(root.to_proto());
                action.command_digest = Some(command.to_proto());
            })
            .await;
        let status = response(&rig.execute(request).await.unwrap()[0]).status.unwrap();
        assert_eq!(status.code, Code::FailedPrecondition as i32);
        let status = Status::with_details(Code::Unknown, "", status.encode_to_vec().into());
        let violations = status.get_details_precondition_failure().unwrap().violations;
        // The files, the directory and the command.
        assert_eq!(violations.len(), count + 2);
        let subject = format!("blobs/{command}");
        assert!(violations.iter().any(|violation| violation.subject == subject));
        assert!(violations.iter().all(|violation| violation.r#type == "MISSING"));
    }
    let nowhere = absent("nowhere".into()).to_proto();
    let request = ExecuteRequest { action_digest: Some(nowhere), ..Default::default() };
    let status = response(&rig.execute(request).await.unwrap()[0]).status.unwrap();
    assert_eq!(status.code, Code::FailedPrecondition as i32);
}

#[tokio::test]
async fn only_buck2_gets_its_remedy_for_an_input_that_the_worker_misses() {
    let rig = rig(true).await;
    let mut link = rig.attach().await;
    let missing = status::missing_inputs_message(&[Digest::of(F, b"evicted")]);
    let refused = bbb_reapi::proto::rpc::Status { details: Vec::new(), ..missing.clone() };
    for (tool, status, has_remedy) in
        [("buck2", &missing, true), ("buck2", &refused, false), ("bazel", &missing, false)]
    {
        let tool_details =
            Some(reapi::ToolDetails { tool_name: tool.into(), ..Default::default() });
        let metadata = reapi::RequestMetadata { tool_details, ..Default::default() };
        let mut request = Request::new(rig.action(|_| {}).await);
        let metadata = MetadataValue::from_bytes(&metadata.encode_to_vec());
        request.metadata_mut().insert_bin(REQUEST_METADATA_HEADER, metadata);
        let (operations, ()) = tokio::join!(rig.execute(request), async {
            let (lease, _) = granted(&mut link).await;
            let response = ExecuteResponse { status: Some(status.clone()), ..Default::default() };
            link.report(FromWorker::Done(lease, Outcome::Decided(response.encode_to_vec().into())));
        });
        let message = response(operations.unwrap().last().unwrap()).status.unwrap().message;
        assert_eq!(message.ends_with("run `buck2 kill`"), has_remedy, "{tool}: {message}");
    }
}

#[tokio::test]
async fn timeout_comes_from_action_then_property_then_flag() {
    // In seconds. A requested 0 means no timeout. The rig's default is 3600 and its maximum 7200.
    for (requested, property, expected) in
        [(0, "", 3600), (7200, "", 7200), (0, "5m", 300), (9, "5m", 9), (0, "9h", 7200)]
    {
        let rig = rig(true).await;
        let mut link = rig.attach().await;
        let property =
            reapi::platform::Property { name: "default-timeout".into(), value: property.into() };
        let request = rig.action(|action| {
            action.timeout = Some(to_duration(Duration::from_secs(requested)));
            action.platform = Some(reapi::Platform { properties: vec![property] });
        });
        let _stream = rig.execution.clone().execute(request.await).await.unwrap();
        assert_eq!(granted(&mut link).await.1.submission.timeout.as_secs(), expected);
    }
}

#[tokio::test]
async fn invalid_requests_name_the_field() {
    let rig = rig(true).await;
    let field = async |request| {
        let status = rig.execute(request).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
        let details = status.get_error_details();
        details.bad_request().unwrap().field_violations[0].field.clone()
    };
    assert_eq!(field(ExecuteRequest::default()).await, "action_digest");
    let request = rig.action(|_| {}).await;
    let instance_name = "a//b".into();
    assert_eq!(field(ExecuteRequest { instance_name, ..request.clone() }).await, "instance_name");
    let digest_function = 77;
    let bad = ExecuteRequest { digest_function, ..request };
    assert_eq!(field(bad).await, "digest_function");
    let long = Some(to_duration(Duration::from_secs(7201)));
    let request = rig.action(|action| action.timeout = long).await;
    assert_eq!(field(request).await, "action.timeout");
    let command = reapi::Command::default();
    // An empty unknown field (number 99), so that the command without arguments is not the empty
    // blob.
    let command = rig.store([command.encode_to_vec(), vec![0x9a, 0x06, 0]].concat()).await;
    let request = rig.action(|a| a.command_digest = Some(command.to_proto())).await;
    assert_eq!(field(request).await, "command.arguments");
}

#[tokio::test]
async fn equal_actions_merge_unless_do_not_cache() {
    let rig = rig(true).await;
    let shared = rig.action(|_| {}).await;
    let own = rig.action(|action| action.do_not_cache = true).await;
    let mut streams = Vec::new();
    for request in [&shared, &shared, &own, &own] {
        let mut execution = rig.execution.clone();
        streams.push(execution.execute(request.clone()).await.unwrap().into_inner());
    }
    for stream in &mut streams {
        assert_eq!(stage(&stream.message().await.unwrap().unwrap()), WireStage::Queued);
    }
    rig.attach_working().await;
    for stream in &mut streams {
        let mut last = None;
        while let Some(operation) = stream.message().await.unwrap() {
            last = Some(operation);
        }
        assert!(response(&last.unwrap()).result.is_some());
    }
    // `shared` runs once, and `own` twice.
    assert_eq!(rig.ran.load(Ordering::SeqCst), 3);
}

#[tokio::test]
async fn cancelling_and_waiting() {
    let rig = rig(true).await;
    let mut link = rig.attach().await;
    let request = rig.action(|_| {}).await;
    let mut stream = rig.execution.clone().execute(request).await.unwrap().into_inner();
    let first = stream.message().await.unwrap().unwrap();
    let (lease, _) = granted(&mut link).await;
    let name = first.name.clone();
    let mut operations = rig.operations.clone();
    let timeout = Some(protobuf::Duration { seconds: 0, nanos: 1 });
    let waited = operations.wait_operation(WaitOperationRequest { name: name.clone(), timeout });
    assert!(!waited.await.unwrap().into_inner().done);
    operations.cancel_operation(CancelOperationRequest { name: name.clone() }).await.unwrap();
    assert_eq!(link.recv().await, Some(ToWorker::Revoke(lease)));
    let waited = operations.wait_operation(WaitOperationRequest { name, timeout: None }).await;
    let status = response(&waited.unwrap().into_inner()).status.unwrap();
    assert_eq!(status.code, Code::Cancelled as i32);
    let mut last = first;
    while let Some(operation) = stream.message().await.unwrap() {
        last = operation;
    }
    assert_eq!(response(&last).status.unwrap().code, Code::Cancelled as i32);
}

#[tokio::test]
async fn lists_stay_within_their_instance() {
    let rig = rig(true).await;
    let mut streams = Vec::new();
    for index in 0..5 {
        let request = rig.action(|action| action.salt = vec![index]).await;
        let stream = rig.execution.clone().execute(request).await.unwrap();
        streams.push(stream.into_inner());
    }
    let list = async |name: &str, filter: &str, page_token: String| {
        let request = ListOperationsRequest {
            name: name.into(),
            filter: filter.into(),
            page_size: 2,
            page_token,
            ..Default::default()
        };
        rig.operations.clone().list_operations(request).await.map(Response::into_inner)
    };
    let mut token = String::new();
    let mut seen = 0;
    loop {
        let page = list("operations", "stage = \"QUEUED\"", token).await.unwrap();
        assert!(page.operations.len() <= 2);
        seen += page.operations.len();
        token = page.next_page_token;
        if token.is_empty() {
            break;
        }
    }
    assert_eq!(seen, 5);
    let none = String::new;
    assert!(list("", "done=true", none()).await.unwrap().operations.is_empty());
    assert!(list("other/operations", "", none()).await.unwrap().operations.is_empty());
    assert_eq!(list("", "size>3", none()).await.unwrap_err().code(), Code::InvalidArgument);
    let name = streams[0].message().await.unwrap().unwrap().name;
    let other = GetOperationRequest { name: format!("other/{name}") };
    let error = rig.operations.clone().get_operation(other).await.unwrap_err();
    assert_eq!(error.code(), Code::NotFound);
}

#[tokio::test]
async fn submission_carries_resource_demand_and_input_parts() {
    let rig = rig(true).await;
    let offer = WorkerOffer {
        capacity: Demand { millicpus: 4000, memory_bytes: 1 << 30 },
        ..WorkerOffer::of("the-worker", 2)
    };
    let mut link = rig.scheduler.attach(offer, Vec::new()).await.unwrap();
    let property = |name: &str, value: &str| reapi::platform::Property {
        name: name.into(),
        value: value.into(),
    };
    let large = rig.store(vec![7; 100_000]).await;
    let file =
        reapi::FileNode { name: "f".into(), digest: Some(large.to_proto()), ..Default::default() };
    let below = reapi::Directory { files: vec![file], ..Default::default() };
    let below = rig.store(below.encode_to_vec()).await;
    let node = reapi::DirectoryNode { name: "below".into(), digest: Some(below.to_proto()) };
    let root = reapi::Directory { directories: vec![node], ..Default::default() };
    let root = rig.store(root.encode_to_vec()).await;
    let with = async |properties| {
        let platform = Some(reapi::Platform { properties });
        let input_root_digest = Some(root.to_proto());
        rig.action(|action| {
            *action = reapi::Action { platform, input_root_digest, ..action.clone() }
        })
        .await
    };
    let steered =
        vec![property("cpus", "0.5"), property("memory", "512M"), property("staging", "plain")];
    let request = with(steered).await;
    let mut execution = rig.execution.clone();
    let _stream = execution.execute(request).await.unwrap();
    let submission = granted(&mut link).await.1.submission;
    assert_eq!(submission.demand, Demand { millicpus: 500, memory_bytes: 512 << 20 });
    assert_eq!(submission.requirement, Default::default());
    let bytes: Vec<_> = submission.inputs.iter().map(|part| part.bytes).collect();
    assert_eq!(bytes, [100_000]);
    let refused = rig.execute(with(vec![property("memory", "much")]).await).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    let details = refused.get_error_details();
    assert_eq!(details.bad_request().unwrap().field_violations[0].field, "platform.memory");
    let refused = rig.execute(with(vec![property("staging", "links")]).await).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    let details = refused.get_error_details();
    assert_eq!(details.bad_request().unwrap().field_violations[0].field, "platform.staging");
}

#[tokio::test]
async fn queued_operation_survives_disconnect_and_reports_position() {
    let rig = rig(true).await;
    let mut request = Request::new(rig.action(|_| {}).await);
    let tool_invocation_id = "build 7".to_owned();
    let metadata = reapi::RequestMetadata { tool_invocation_id, ..Default::default() };
    let metadata = MetadataValue::from_bytes(&metadata.encode_to_vec());
    request.metadata_mut().insert_bin(REQUEST_METADATA_HEADER, metadata);
    let mut stream = rig.execution.clone().execute(request).await.unwrap().into_inner();
    let name = stream.message().await.unwrap().unwrap().name;
    let id = OperationName::parse(&name).unwrap().id;
    drop(stream);
    let mut watch = rig.scheduler.find(id).await.unwrap().unwrap();
    assert_eq!(&*watch.current().invocation, "build 7");
    assert_matches!(watch.current().stage, Stage::Queued(_));
    let metadata = message::operation(&watch.current()).metadata.unwrap();
    let metadata = ExecuteOperationMetadata::decode(&*metadata.value).unwrap();
    let so_far = metadata.partial_execution_metadata.unwrap();
    // The note with the position in the queue.
    assert_eq!(so_far.auxiliary_metadata.len(), 1);
    assert!(so_far.queued_timestamp.is_some());
}

#[tokio::test]
async fn option_properties_need_no_matching_worker() {
    let rig = rig(true).await;
    rig.attach_working().await;
    let property = |name: &str, value: &str| reapi::platform::Property {
        name: name.into(),
        value: value.into(),
    };
    let properties = vec![property("OSFamily", "linux"), property("network", "on")];
    let platform = Some(reapi::Platform { properties });
    let request = rig.action(|action| action.platform = platform).await;
    let all = rig.execute(request).await.unwrap();
    assert!(response(all.last().unwrap()).result.is_some());
}

#[tokio::test]
async fn empty_action_platform_falls_back_to_the_command() {
    let rig = rig(true).await;
    rig.attach_working().await;
    let property = reapi::platform::Property { name: "OSFamily".into(), value: "plan9".into() };
    #[allow(deprecated)]
    let command = reapi::Command {
        arguments: vec!["true".into()],
        platform: Some(reapi::Platform { properties: vec![property] }),
        ..Default::default()
    };
    let command = rig.store(command.encode_to_vec()).await.to_proto();
    let request = rig.action(|action| {
        action.command_digest = Some(command);
        action.platform = Some(reapi::Platform::default());
    });
    let all = rig.execute(request.await).await.unwrap();
    let status = response(all.last().unwrap()).status.unwrap();
    assert_eq!(status.code, Code::FailedPrecondition as i32, "{}", status.message);
}

#[tokio::test]
async fn a_retry_may_use_the_cache_unless_the_request_skips_it() {
    for skip_cache_lookup in [false, true] {
        let rig = rig(true).await;
        let mut link = rig.attach().await;
        let request = ExecuteRequest { skip_cache_lookup, ..rig.action(|_| {}).await };
        let _operations = rig.execution.clone().execute(request).await.unwrap();
        let (_, Task { submission, .. }) = granted(&mut link).await;
        assert_eq!(submission.accepts_cached, !skip_cache_lookup);
    }
}

#[tokio::test]
async fn a_closed_stream_parks_its_operation_until_the_client_waits_again() {
    let rig = rig(true).await;
    let request = rig.action(|_| {}).await;
    let mut stream = rig.execution.clone().execute(request).await.unwrap().into_inner();
    let name = stream.message().await.unwrap().unwrap().name;
    drop(stream);
    let parked = async { while rig.scheduler.snapshot().await.unwrap().queued > 0 {} };
    time::timeout(Duration::from_secs(30), parked).await.unwrap();
    let mut link = rig.attach().await;
    assert_eq!(rig.scheduler.snapshot().await.unwrap().executing, 0);
    let _operations = rig.execution.clone().wait_execution(named(&name)).await.unwrap();
    assert_eq!(granted(&mut link).await.1.operation, OperationName::parse(&name).unwrap().id);
}
