//! The table of gRPC methods that clients can call. Each has its required rights, for
//! `early_refusal`, and its kind of call ([`CallType`]), by which the port counts and drains it.

use bbb_access::Rights;
use bbb_port::{
    CallKind,
    CallType::{self, Lookup, Operation, Subscription, Transfer},
};
use http::HeaderMap;
use tonic::Status;

use crate::{request_metadata, status};

/// One gRPC method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Method {
    /// The name of its service, without the package.
    pub(crate) service: &'static str,
    pub(crate) name: &'static str,
    /// The rights of which a caller needs one.
    pub(crate) needs: Rights,
    pub(crate) call_type: CallType,
}

/// A service's full name, and for each of its methods the name, the rights that it needs and its
/// call type.
type Service = (&'static str, &'static [(&'static str, Rights, CallType)]);

const NONE: Rights = Rights::NONE;
const READ: Rights = Rights::READ;
const EXECUTE: Rights = Rights::EXECUTE;
const UPLOAD: Rights = Rights::UPLOAD;
const STORE_BLOBS: Rights = Rights::STORE_BLOBS;
const EVENTS: Rights = Rights::EVENTS;
/// The rights to cancel or delete operations: `EXECUTE` for the caller's own, `ADMIN` for any.
pub(crate) const END_OPERATIONS: Rights = EXECUTE.with(Rights::ADMIN);

const SERVICES: &[Service] = &[
    (
        "build.bazel.remote.execution.v2.ActionCache",
        &[("GetActionResult", READ, Lookup), ("UpdateActionResult", UPLOAD, Transfer)],
    ),
    (
        "google.bytestream.ByteStream",
        &[
            ("Read", READ, Lookup),
            ("Write", STORE_BLOBS, Transfer),
            ("QueryWriteStatus", READ, Transfer),
        ],
    ),
    (
        "build.bazel.remote.execution.v2.ContentAddressableStorage",
        &[
            ("FindMissingBlobs", READ, Transfer),
            ("BatchReadBlobs", READ, Transfer),
            ("BatchUpdateBlobs", STORE_BLOBS, Transfer),
            ("GetTree", READ, Transfer),
            ("SplitBlob", READ, Transfer),
            ("SpliceBlob", STORE_BLOBS, Transfer),
            ("GetChunkMapping", READ, Transfer),
            ("RegisterChunkMapping", STORE_BLOBS, Transfer),
        ],
    ),
    (
        "build.bazel.remote.execution.v2.Execution",
        &[("Execute", EXECUTE, Operation), ("WaitExecution", READ, Operation)],
    ),
    ("build.bazel.remote.execution.v2.Capabilities", &[("GetCapabilities", READ, Lookup)]),
    (
        "google.devtools.build.v1.PublishBuildEvent",
        &[
            ("PublishLifecycleEvent", EVENTS, Transfer),
            ("PublishBuildToolEventStream", EVENTS, Subscription),
        ],
    ),
    (
        "google.longrunning.Operations",
        &[
            ("GetOperation", READ, Transfer),
            ("ListOperations", READ, Transfer),
            ("WaitOperation", READ, Operation),
            ("CancelOperation", END_OPERATIONS, Transfer),
            ("DeleteOperation", END_OPERATIONS, Transfer),
        ],
    ),
    // A fetch stores the downloaded content as blobs.
    (
        "build.bazel.remote.asset.v1.Fetch",
        &[("FetchBlob", STORE_BLOBS, Transfer), ("FetchDirectory", STORE_BLOBS, Transfer)],
    ),
    (
        "build.bazel.remote.asset.v1.Push",
        &[("PushBlob", UPLOAD, Transfer), ("PushDirectory", UPLOAD, Transfer)],
    ),
    (
        "build.bazel.remote.logstream.v1.LogStreamService",
        &[("CreateLogStream", STORE_BLOBS, Transfer)],
    ),
    (
        "bbb.peer.v1.ExternalWorkers",
        &[("Attach", Rights::WORK, Subscription), ("ReportTools", Rights::WORK, Lookup)],
    ),
    (
        "grpc.health.v1.Health",
        &[("Check", NONE, Transfer), ("List", NONE, Transfer), ("Watch", NONE, Subscription)],
    ),
    ("grpc.reflection.v1.ServerReflection", &[("ServerReflectionInfo", NONE, Subscription)]),
    ("grpc.reflection.v1alpha.ServerReflection", &[("ServerReflectionInfo", NONE, Subscription)]),
];

/// The methods that an external worker may call with the ticket of a lease, in the place of the
/// right that they need.
const LEASE_TICKET_METHODS: [&str; 5] =
    ["Read", "Write", "FindMissingBlobs", "BatchReadBlobs", "BatchUpdateBlobs"];

impl Method {
    /// Whether the ticket of a lease is enough to call it.
    pub(crate) fn accepts_lease_ticket(self) -> bool {
        LEASE_TICKET_METHODS.contains(&self.name)
    }

    /// Whether only build tools call it, and no external worker, health check or operator.
    pub(crate) fn is_of_builds(self) -> bool {
        matches!(self.service, "ActionCache" | "Execution")
    }

    /// The method with this request path, if clients can call it.
    pub(crate) fn at(path: &str) -> Option<Self> {
        let (service, name) = path.strip_prefix('/')?.split_once('/')?;
        let (service, methods) = SERVICES.iter().find(|(known, _)| *known == service)?;
        let &(name, needs, call_type) = methods.iter().find(|(known, ..)| *known == name)?;
        Some(Self { service: service.rsplit('.').next()?, name, needs, call_type })
    }
}

/// Tells the port how to treat a call.
pub(crate) fn classify(path: &str, headers: &HeaderMap) -> Option<CallKind> {
    let Method { service, name, call_type, .. } = Method::at(path)?;
    let is_bazel =
        call_type == Operation && request_metadata::is_bazel(&request_metadata::of(headers));
    let status_if_lost = is_bazel.then_some(operation_lost as fn() -> Status);
    Some(CallKind { service, method: name, call_type, status_if_lost })
}

/// The status for Bazel when a node without peers stops, which loses its operations. NOT_FOUND
/// makes Bazel call `Execute` again. After UNAVAILABLE, Bazel would spend a retry on
/// `WaitExecution` to learn of the loss, which halves the time the node has to restart
/// (`GrpcRemoteExecutor.executeRemotely`).
fn operation_lost() -> Status {
    status::not_found("the node is stopping and drops the operation: call Execute again")
}

#[cfg(test)]
mod tests {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    use bbb_reapi::{REQUEST_METADATA_HEADER, proto::reapi};
    use prost::Message as _;

    use super::*;

    fn kind(method: &str, tool: &str) -> Option<CallKind> {
        let tool_details =
            Some(reapi::ToolDetails { tool_name: tool.into(), ..Default::default() });
        let metadata = reapi::RequestMetadata { tool_details, ..Default::default() };
        let value = STANDARD.encode(metadata.encode_to_vec()).parse().unwrap();
        let headers = HeaderMap::from_iter([(REQUEST_METADATA_HEADER.parse().unwrap(), value)]);
        classify(&format!("/build.bazel.remote.execution.v2.{method}"), &headers)
    }

    #[test]
    fn classifies_known_methods_only() {
        let lookup = kind("ActionCache/GetActionResult", "").unwrap();
        assert_eq!((lookup.service, lookup.method), ("ActionCache", "GetActionResult"));
        assert_eq!(lookup.call_type, Lookup);
        assert_eq!(
            kind("ContentAddressableStorage/FindMissingBlobs", "").unwrap().call_type,
            Transfer
        );
        assert!(kind("ActionCache/Unknown", "").is_none());
    }

    #[test]
    fn only_bazel_gets_not_found_for_a_lost_operation() {
        let code = |tool| Some(kind("Execution/Execute", tool).unwrap().status_if_lost?().code());
        assert_eq!(code("bazel"), Some(tonic::Code::NotFound));
        assert_eq!(code("buck2"), None);
    }
}
