//! The names and special values of the platform properties that other crates refer to. `table.rs`
//! says how each is handled.

/// Whether the action sees the host's network: `on` or `off`.
pub const NETWORK: &str = "network";

/// Where the command sees its input root. A worker's own value is the default, because BuildStream
/// expects `/` without asking for it.
pub const INPUT_ROOT: &str = "InputRootAbsolutePath";

/// How inputs are staged: [`AUTO`] or [`PLAIN`].
pub const STAGING: &str = "staging";

/// The cluster chooses.
pub const AUTO: &str = "auto";

/// Stage without an overlay, on which `rename(2)` of an input directory fails with EXDEV.
pub const PLAIN: &str = "plain";

/// Which times the inputs of a test have: [`AUTO`] or [`UNIFORM`].
pub const INPUT_TIMES: &str = "input-times";

/// A test's inputs have the times of a script's, so that make finds nothing out of date.
pub const UNIFORM: &str = "uniform";

/// With `off`, the action is never answered with the result of another action. The default is
/// [`AUTO`].
pub const REUSE: &str = "reuse";

/// The number of CPUs that are reserved for the action, and its limit.
pub const CPUS: &str = "cpus";

/// The memory that is reserved for the action, and its limit.
pub const MEMORY: &str = "memory";

/// Ignored: the priority comes from `ExecutionPolicy`.
pub const PRIORITY: &str = "priority";

/// The image in which the action runs.
pub const IMAGE: &str = "container-image";

/// The start of a reference to an image that can be pulled.
pub const IMAGE_SCHEME: &str = "docker://";

/// A worker that can run actions in images offers this value of [`IMAGE`].
pub const ANY_IMAGE: &str = "docker://*";

/// The user name for the registry of [`IMAGE`].
pub const REGISTRY_USERNAME: &str = "container-registry-username";

/// The password for the registry of [`IMAGE`].
pub const REGISTRY_PASSWORD: &str = "container-registry-password";

/// The name of the one worker that may run the action. Every worker offers its own.
pub const WORKER: &str = "worker-name";

/// Devices that the action sees, separated by commas. A worker offers each of its devices by this
/// name.
pub const DEVICE: &str = "sandbox-device";

/// Like [`DEVICE`], but no other action has these devices meanwhile.
pub const EXCLUSIVE_DEVICE: &str = "sandbox-device-exclusive";

/// Whether the command becomes the arguments of its image's entry point. A worker that obeys it
/// offers `true`.
pub const USE_ENTRYPOINT: &str = "dockerUseEntrypoint";

/// A named group of workers.
pub const POOL: &str = "Pool";

/// The operating system of a worker.
pub const OS_FAMILY: &str = "OSFamily";

/// The architecture of a worker.
pub const ARCH: &str = "Arch";

/// The same under the name that REAPI's lexicon has.
pub const ISA: &str = "ISA";

/// Whether `name` is one of the properties that this server defines.
pub fn is_own_property(name: &str) -> bool {
    matches!(name, NETWORK | INPUT_ROOT | STAGING | INPUT_TIMES | REUSE | CPUS | MEMORY | PRIORITY)
}

/// Bazel's digest of a tool that can run as a persistent worker.
pub const PERSISTENT_WORKER_KEY: &str = "persistentWorkerKey";

/// `json` or `proto`: the protocol of such a tool. Most versions of Bazel do not send it.
pub const PERSISTENT_WORKER_PROTOCOL: &str = "persistentWorkerProtocol";

/// The environment variables that the action gets from its client's secrets, separated by commas.
pub const SECRET_NAMES: &str = "env-secrets";

/// In a header: the client's secrets as `NAME=VALUE`, separated by commas.
pub const SECRET_VALUES: &str = "secret-env-overrides";

/// Like [`SECRET_VALUES`], with each `NAME=VALUE` in Base64.
pub const SECRET_VALUES_BASE64: &str = "secret-env-overrides-base64";

// Other servers need these to run a Docker daemon.
pub(crate) const ISOLATION_TYPE: &str = "workload-isolation-type";
pub(crate) const PRIVILEGED: &str = "dockerPrivileged";
pub(crate) const RUNTIME: &str = "dockerRuntime";
