//! The gRPC methods that clients can call, with the role that each needs and what ends a call of it.

use bbb_access::Role::{self, Anyone, Reader, Writer};
use bbb_port::{
    CallKind,
    Ends::{self, Lookup, Operation, Subscription, Transfer},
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
    /// The lowest role that may call it.
    pub(crate) needs: Role,
    pub(crate) ends: Ends,
}

/// A service's full name, and for each of its methods the name, the role that it needs and what ends a call of it.
type Service = (&'static str, &'static [(&'static str, Role, Ends)]);

const SERVICES: &[Service] = &[
    (
        "build.bazel.remote.execution.v2.ActionCache",
        &[("GetActionResult", Reader, Lookup), ("UpdateActionResult", Writer, Transfer)],
    ),
    (
        "google.bytestream.ByteStream",
        &[
            ("Read", Reader, Lookup),
            ("Write", Writer, Transfer),
            ("QueryWriteStatus", Reader, Transfer),
        ],
    ),
    (
        "build.bazel.remote.execution.v2.ContentAddressableStorage",
        &[
            ("FindMissingBlobs", Reader, Transfer),
            ("BatchReadBlobs", Reader, Transfer),
            ("BatchUpdateBlobs", Writer, Transfer),
            ("GetTree", Reader, Transfer),
            ("SplitBlob", Reader, Transfer),
            ("SpliceBlob", Writer, Transfer),
            ("GetChunkMapping", Reader, Transfer),
            ("RegisterChunkMapping", Writer, Transfer),
        ],
    ),
    (
        "build.bazel.remote.execution.v2.Execution",
        &[("Execute", Writer, Operation), ("WaitExecution", Reader, Operation)],
    ),
    ("build.bazel.remote.execution.v2.Capabilities", &[("GetCapabilities", Reader, Lookup)]),
    (
        "google.devtools.build.v1.PublishBuildEvent",
        &[
            ("PublishLifecycleEvent", Reader, Transfer),
            ("PublishBuildToolEventStream", Reader, Subscription),
        ],
    ),
    (
        "google.longrunning.Operations",
        &[
            ("GetOperation", Reader, Transfer),
            ("ListOperations", Reader, Transfer),
            ("WaitOperation", Reader, Operation),
            ("CancelOperation", Writer, Transfer),
            ("DeleteOperation", Writer, Transfer),
        ],
    ),
    // A fetch stores what an origin answers, and other clients may be served that answer.
    (
        "build.bazel.remote.asset.v1.Fetch",
        &[("FetchBlob", Writer, Transfer), ("FetchDirectory", Writer, Transfer)],
    ),
    (
        "build.bazel.remote.asset.v1.Push",
        &[("PushBlob", Writer, Transfer), ("PushDirectory", Writer, Transfer)],
    ),
    ("build.bazel.remote.logstream.v1.LogStreamService", &[("CreateLogStream", Writer, Transfer)]),
    (
        "grpc.health.v1.Health",
        &[("Check", Anyone, Transfer), ("List", Anyone, Transfer), ("Watch", Anyone, Subscription)],
    ),
    ("grpc.reflection.v1.ServerReflection", &[("ServerReflectionInfo", Anyone, Subscription)]),
    ("grpc.reflection.v1alpha.ServerReflection", &[("ServerReflectionInfo", Anyone, Subscription)]),
];

impl Method {
    /// The method with this request path, if clients can call it.
    pub(crate) fn at(path: &str) -> Option<Self> {
        let (service, name) = path.strip_prefix('/')?.split_once('/')?;
        let (service, methods) = SERVICES.iter().find(|(known, _)| *known == service)?;
        let &(name, needs, ends) = methods.iter().find(|(known, ..)| *known == name)?;
        Some(Self { service: service.rsplit('.').next()?, name, needs, ends })
    }
}

/// Tells the port how to treat a call.
pub(crate) fn classify(path: &str, headers: &HeaderMap) -> Option<CallKind> {
    let Method { service, name, ends, .. } = Method::at(path)?;
    let is_bazel = ends == Operation && request_metadata::is_bazel(&request_metadata::of(headers));
    let status_if_lost = is_bazel.then_some(operation_lost as fn() -> Status);
    Some(CallKind { service, method: name, ends, status_if_lost })
}

/// Without other nodes an operation ends with this process. After UNAVAILABLE, Bazel would spend a retry on
/// `WaitExecution` to learn that, which halves the time the node has to restart (`GrpcRemoteExecutor.executeRemotely`).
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
        assert_eq!(lookup.ends, Lookup);
        assert_eq!(kind("ContentAddressableStorage/FindMissingBlobs", "").unwrap().ends, Transfer);
        assert!(kind("ActionCache/Unknown", "").is_none());
    }

    #[test]
    fn only_bazel_gets_not_found_for_a_lost_operation() {
        let code = |tool| Some(kind("Execution/Execute", tool).unwrap().status_if_lost?().code());
        assert_eq!(code("bazel"), Some(tonic::Code::NotFound));
        assert_eq!(code("buck2"), None);
    }
}
