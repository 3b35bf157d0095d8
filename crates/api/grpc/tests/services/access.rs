//! Every RPC that names an instance obeys the caller's rights in that instance.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use axum::{Router, body::Body};
use bbb_access::{Authenticator, Caller, Gate, Policy, Rights};
use bbb_digest::{Digest, InstanceName};
use bbb_disk::{Disk, DiskSettings};
use bbb_dyn_async::dyn_async;
use bbb_grpc::{
    Budgets, Services,
    asset::AssetService,
    execution::{Execution, ExecutionSettings},
    operations::Operations,
};
use bbb_lifecycle::TaskGroup;
use bbb_logs::{LogBytes, LogError, LogPiece, LogWriteStatus, Logs};
use bbb_reapi::{
    LogResource, LogWriteResource, ToProto as _, function_code,
    proto::{
        asset, bytestream, logstream, longrunning,
        reapi::{self, content_addressable_storage_client::ContentAddressableStorageClient},
    },
};
use bbb_scheduler::{Scheduler, core::Limits};
use http_body_util::BodyExt as _;
use prost::Message as _;
use tonic::{Code, Status};
use tower::ServiceExt as _;

use crate::{
    asset::assets,
    support::{FUNCTION, MemoryStores, memory_stores, noise, settings},
};

/// Gives every caller the right that the instance is named after, and with `all-but-RIGHT` the
/// others.
#[derive(Debug)]
struct ByInstanceName;

impl Policy for ByInstanceName {
    fn rights(&self, _: &Caller, instance: &InstanceName) -> Rights {
        let is_granted = |right| match instance.as_str().strip_prefix("all-but-") {
            Some(other) => other != right,
            None => instance.as_str() == right,
        };
        let granted = Rights::NAMED.into_iter().filter(|(name, _)| is_granted(*name));
        granted.fold(Rights::NONE, |all, (_, right)| all.with(right))
    }

    fn rights_anywhere(&self, _: &Caller) -> Rights {
        Rights::ALL
    }

    fn rights_everywhere(&self, _: &Caller) -> Rights {
        Rights::NONE
    }
}

/// Logs of which none exists.
#[derive(Debug)]
struct NoLogs;

#[dyn_async]
impl Logs for NoLogs {
    async fn read(&self, _: &LogResource, _: u64) -> Result<LogBytes, LogError> {
        Err(LogError::Unknown)
    }

    async fn create(&self, _: &InstanceName) -> Result<LogWriteResource, LogError> {
        Err(LogError::Unknown)
    }

    async fn append(&self, _: &LogWriteResource, _: LogPiece) -> Result<LogWriteStatus, LogError> {
        Err(LogError::Unknown)
    }

    async fn write_status(&self, _: &LogWriteResource) -> Result<LogWriteStatus, LogError> {
        Err(LogError::Unknown)
    }
}

/// All services for clients, without a socket.
struct Rig {
    router: Router,
    memory_stores: MemoryStores,
    _tasks: TaskGroup,
    _folder: tempfile::TempDir,
}

impl Rig {
    fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let tasks = TaskGroup::new("services");
        let disk = Disk::open(DiskSettings::new(folder.path(), 1 << 30), &tasks).unwrap();
        let (memory_stores, instances) = memory_stores();
        let assets = assets(Arc::clone(&instances), disk, &tasks);
        let gate = Gate::with_policy(
            Authenticator::of_flags(bbb_access::AccessRules::open()),
            ByInstanceName,
            instances,
        );
        let scheduler = Scheduler::start(&tasks, Limits::default());
        let timeout = Duration::from_secs(60);
        let execution = ExecutionSettings {
            action_timeout: timeout,
            max_action_timeout: timeout,
            enabled: false,
        };
        let execution =
            Execution::new(gate.clone(), Arc::<Scheduler>::clone(&scheduler), execution);
        let budgets = Budgets::new(64 << 20, 1 << 20);
        let router = Services::with_logs(settings(), &budgets, gate.clone(), Arc::new(NoLogs))
            .with_service(execution.into_server())
            .with_service(Operations::new(gate.clone(), scheduler).into_server())
            .with_assets(AssetService::new(gate, assets, true))
            .into_router(tasks.stop());
        Self { router, memory_stores, _tasks: tasks, _folder: folder }
    }

    async fn code_of(&self, call: &Call) -> Code {
        // A gRPC message: 0 for uncompressed, the length, the bytes.
        let body = [&[0][..], &(call.message.len() as u32).to_be_bytes(), &call.message].concat();
        let request = http::Request::post(&call.path).header("content-type", "application/grpc");
        let response = self.router.clone().oneshot(request.body(Body::from(body)).unwrap()).await;
        let (head, body) = response.unwrap().into_parts();
        let body = body.collect().await.unwrap();
        Status::from_header_map(body.trailers().unwrap_or(&head.headers)).unwrap().code()
    }
}

/// A well-formed request, and the rights of which it needs one in its instance.
struct Call {
    path: String,
    needs: Rights,
    message: Vec<u8>,
}

/// The calls of one service: for each its method, the rights that it needs, and its request with
/// the fields to set.
macro_rules! calls {
    ($service:literal: $($method:ident, $($needs:ident)|+, $request:ty { $($field:ident: $value:expr),* };)*) => {
        vec![$(Call {
            path: format!("/{}/{}", $service, stringify!($method)),
            needs: Rights::NONE$(.with(Rights::$needs))+,
            message: {
                let mut request = <$request>::default();
                $(request.$field = $value.into();)*
                request.encode_to_vec()
            },
        }),*]
    };
}

fn cache_calls(name: &str) -> Vec<Vec<Call>> {
    let digest = || Digest::of(FUNCTION, b"x").to_proto();
    let function = function_code(FUNCTION);
    vec![
        calls! { "build.bazel.remote.execution.v2.Capabilities":
            GetCapabilities, READ, reapi::GetCapabilitiesRequest { instance_name: name };
        },
        calls! { "build.bazel.remote.execution.v2.ActionCache":
            GetActionResult, READ, reapi::GetActionResultRequest { instance_name: name, action_digest: digest() };
            UpdateActionResult, UPLOAD, reapi::UpdateActionResultRequest {
                instance_name: name, action_digest: digest(), action_result: reapi::ActionResult::default()
            };
        },
        calls! { "build.bazel.remote.execution.v2.ContentAddressableStorage":
            FindMissingBlobs, READ, reapi::FindMissingBlobsRequest { instance_name: name, blob_digests: [digest()] };
            BatchReadBlobs, READ, reapi::BatchReadBlobsRequest { instance_name: name, digests: [digest()] };
            BatchUpdateBlobs, EXECUTE | UPLOAD, reapi::BatchUpdateBlobsRequest { instance_name: name, digest_function: function };
            GetTree, READ, reapi::GetTreeRequest { instance_name: name, root_digest: digest() };
            SplitBlob, READ, reapi::SplitBlobRequest { instance_name: name, blob_digest: digest() };
            SpliceBlob, EXECUTE | UPLOAD, reapi::SpliceBlobRequest { instance_name: name, blob_digest: digest() };
            GetChunkMapping, READ, reapi::GetChunkMappingRequest {
                instance_name: name, blob_digest: digest(), digest_function: function
            };
            RegisterChunkMapping, EXECUTE | UPLOAD, reapi::RegisterChunkMappingRequest {
                instance_name: name, blob_digest: digest(), digest_function: function
            };
        },
    ]
}

fn stream_calls(name: &str) -> Vec<Vec<Call>> {
    let blob = format!("blobs/{}", Digest::of(FUNCTION, b"x"));
    let upload = format!("{name}/uploads/u/{blob}");
    let log = format!("{name}/logstreams/{:016x}-{:032x}-w", 1, 2);
    let log_for_writer = format!("{log}/{:032x}", 3);
    vec![
        calls! { "google.bytestream.ByteStream":
            Read, READ, bytestream::ReadRequest { resource_name: format!("{name}/{blob}") };
            Write, EXECUTE | UPLOAD, bytestream::WriteRequest { resource_name: &upload };
            QueryWriteStatus, READ, bytestream::QueryWriteStatusRequest { resource_name: &upload };
            Read, READ, bytestream::ReadRequest { resource_name: &log };
            Write, EXECUTE | UPLOAD, bytestream::WriteRequest { resource_name: &log_for_writer };
            QueryWriteStatus, READ, bytestream::QueryWriteStatusRequest { resource_name: &log_for_writer };
        },
        calls! { "build.bazel.remote.logstream.v1.LogStreamService":
            CreateLogStream, EXECUTE | UPLOAD, logstream::CreateLogStreamRequest { parent: name };
        },
    ]
}

fn execution_and_asset_calls(name: &str) -> Vec<Vec<Call>> {
    let digest = || Digest::of(FUNCTION, b"x").to_proto();
    let operation = format!("{name}/operations/{:032x}", 1);
    // A URN has no origin, so nothing is downloaded.
    let uris = || ["urn:test:asset".to_owned()];
    vec![
        calls! { "build.bazel.remote.execution.v2.Execution":
            Execute, EXECUTE, reapi::ExecuteRequest { instance_name: name, action_digest: digest() };
            WaitExecution, READ, reapi::WaitExecutionRequest { name: &operation };
        },
        calls! { "google.longrunning.Operations":
            ListOperations, READ, longrunning::ListOperationsRequest { name: name };
            GetOperation, READ, longrunning::GetOperationRequest { name: &operation };
            WaitOperation, READ, longrunning::WaitOperationRequest { name: &operation };
            CancelOperation, EXECUTE | ADMIN, longrunning::CancelOperationRequest { name: &operation };
            DeleteOperation, EXECUTE | ADMIN, longrunning::DeleteOperationRequest { name: &operation };
        },
        calls! { "build.bazel.remote.asset.v1.Fetch":
            FetchBlob, EXECUTE | UPLOAD, asset::FetchBlobRequest { instance_name: name, uris: uris() };
            FetchDirectory, EXECUTE | UPLOAD, asset::FetchDirectoryRequest { instance_name: name, uris: uris() };
        },
        calls! { "build.bazel.remote.asset.v1.Push":
            PushBlob, UPLOAD, asset::PushBlobRequest { instance_name: name, uris: uris(), blob_digest: digest() };
            PushDirectory, UPLOAD, asset::PushDirectoryRequest {
                instance_name: name, uris: uris(), root_directory_digest: digest()
            };
        },
    ]
}

fn all_calls(instance: &str) -> impl Iterator<Item = Call> {
    let groups =
        [cache_calls(instance), stream_calls(instance), execution_and_asset_calls(instance)];
    groups.into_iter().flatten().flatten()
}

#[tokio::test]
async fn every_rpc_obeys_every_right_in_its_instance() {
    let rig = Rig::start();
    let names = Rights::NAMED
        .into_iter()
        .flat_map(|(name, _)| [name.to_owned(), format!("all-but-{name}")]);
    for instance in names.chain(["closed".to_owned()]) {
        let rights = ByInstanceName.rights(&Caller::ANONYMOUS, &instance.parse().unwrap());
        for call in all_calls(&instance) {
            let code = rig.code_of(&call).await;
            let is_denied = code == Code::PermissionDenied;
            assert_eq!(
                is_denied,
                !rights.allows_any(call.needs),
                "{} in {instance}: {code:?}",
                call.path
            );
        }
    }
    let opened = rig.memory_stores.lock().unwrap();
    assert!(opened.keys().all(|instance| instance.as_str() != "closed"));
}

#[test]
fn every_rpc_that_reflection_describes_has_a_call_here() {
    let tested: BTreeSet<_> = all_calls("any").map(|call| call.path).collect();
    let set = prost_types::FileDescriptorSet::decode(bbb_grpc::reflection::DESCRIPTORS).unwrap();
    for file in &set.file {
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                assert!(tested.contains(&path), "{path}");
            }
        }
    }
}

#[tokio::test]
async fn a_split_stores_the_chunks_also_for_a_reader() {
    let rig = Rig::start();
    let instance = "read".parse().unwrap();
    let memory = Arc::clone(rig.memory_stores.lock().unwrap().entry(instance).or_default());
    let request = reapi::SplitBlobRequest {
        instance_name: "read".into(),
        blob_digest: Some(memory.add(noise(3 << 20)).to_proto()),
        ..Default::default()
    };
    let mut client = ContentAddressableStorageClient::new(rig.router.clone());
    let chunks = client.split_blob(request).await.unwrap().into_inner().chunk_digests;
    assert!(chunks.len() > 1);
    assert!(chunks.iter().all(|chunk| memory.has(bbb_reapi::digest(FUNCTION, chunk).unwrap())));
}
