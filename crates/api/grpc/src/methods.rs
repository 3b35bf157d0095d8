//! The gRPC methods that clients can call, with the role that each needs and what ends a call of it.

use Ends::{Lookup, Operation, Subscription, Transfer};
use Role::{Anyone, Reader, Writer};

/// What a client may do. Each role includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    /// Ask for health and reflection. Load balancers have no credentials.
    Anyone,
    /// Read the cache, and whatever else cannot change what another client gets from it.
    Reader,
    /// Everything.
    Writer,
}

/// What decides when a call ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ends {
    /// It ends when an action has run.
    Operation,
    /// It ends only when the client ends it.
    Subscription,
    /// It ends when its data has been moved.
    Transfer,
    /// Like a transfer, of one thing. It computes little before it answers or waits.
    Lookup,
}

/// One gRPC method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Method {
    /// The name of its service, without the package.
    pub(crate) service: &'static str,
    pub(crate) name: &'static str,
    pub(crate) needs: Role,
    pub(crate) ends: Ends,
}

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
