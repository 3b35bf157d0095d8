//! The table of known platform properties, with the rule by which each is handled.
//! A test keeps `docs/reference/properties.md` in step with it.

use crate::names::{
    CPUS, DEVICE, EXCLUSIVE_DEVICE, IMAGE, INPUT_ROOT, INPUT_TIMES, ISOLATION_TYPE, MEMORY,
    NETWORK, PRIORITY, PRIVILEGED, REGISTRY_PASSWORD, REGISTRY_USERNAME, REUSE, RUNTIME,
    SECRET_NAMES, SECRET_VALUES, SECRET_VALUES_BASE64, STAGING, USE_ENTRYPOINT, WORKER,
    is_own_property,
};

/// How a property is handled. Lists of values are compared without case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// Changes how the action runs.
    Obey(Setting),
    /// Changes how the action runs, unless the value is one of `unset`. Only a worker that can run
    /// images obeys it. A worker that offers the same value is taken to provide it already.
    ObeyInContainer { setting: Setting, unset: &'static [&'static str] },
    /// Reserves a part of the worker without limiting the action.
    Reserve(Estimate),
    /// A worker must offer the same value, unless the value is `unset`.
    Match { unset: &'static str },
    /// A worker must offer the same operating system or architecture, in any spelling.
    MatchHost,
    /// Has no effect. The result's message says so.
    Ignore,
    /// Works outside the [`ActionOptions`](crate::ActionOptions): by being in the action's digest,
    /// or for persistent workers.
    UsedElsewhere,
    /// Registry credentials. They are not passed to the scheduler and are never printed.
    Credential,
    /// Asks for a feature that workers lack, unless the value is one of `except`.
    Refuse { except: &'static [&'static str], reason: &'static str },
    /// Has no effect, except that `value` asks for a feature that workers lack.
    RefuseValue { value: &'static str, reason: &'static str },
    /// Asks the server to edit the command. The value often holds secrets and is never printed.
    RefuseCommandEdit,
}

/// The option that a property sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Setting {
    Network,
    BlockNetwork,
    InputRoot,
    Staging,
    InputTimes,
    Reuse,
    /// This and `Memory` are both reserved and a limit.
    Cpus,
    Memory,
    /// This and `MemoryLimit` are only limits.
    CpuLimit,
    MemoryLimit,
    SharedMemory,
    DockerSharedMemory,
    DefaultTimeout,
    TerminationGrace,
    Image,
    User,
    RootUser,
    Entrypoint,
    Devices,
    ExclusiveDevices,
    Docker,
    DockerTcp,
    Secrets,
}

/// The resource that a property estimates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Estimate {
    Cpus,
    Memory,
    MemoryKib,
    MemoryMib,
    ComputeUnits,
}

/// The values that turn a boolean property off.
pub(crate) const FALSE: &[&str] = &["false", "0", "no", "off"];

/// The values that turn one on.
pub(crate) const TRUE: &[&str] = &["true", "1", "yes", "on"];

/// The ways to name the sandbox's own user.
const DEFAULT_USER: &[&str] = &["1000", "1000:1000", "build", "build:build"];

// Advice for the user. Each continues a sentence that starts with the property's name.
pub(crate) const EDITS_COMMAND: &str =
    "changes the command; use --action_env, or env-secrets for a secret";

const NO_PRIVILEGES: &str = "asks for privileges that actions cannot have";
const OTHER_USER: &str = "asks for another user; use dockerUser";
const NO_VOLUMES: &str =
    "is not supported; a worker keeps a folder between actions with --sandbox_cache";
const NO_VM: &str = "is not supported: actions run in namespaces here, not in virtual machines; \
                     a worker with --sandbox_containers accepts it, for tests that use Docker";

/// Where two properties set the same option, the later one in this table wins.
pub(crate) const TABLE: &[(&[&str], Rule)] = &[
    (&["block-network"], Rule::Obey(Setting::BlockNetwork)),
    (&["dockerNetwork", NETWORK], Rule::Obey(Setting::Network)),
    (&["execroot-path", INPUT_ROOT], Rule::Obey(Setting::InputRoot)),
    (&[STAGING], Rule::Obey(Setting::Staging)),
    (&[INPUT_TIMES], Rule::Obey(Setting::InputTimes)),
    (&[REUSE], Rule::Obey(Setting::Reuse)),
    (&["EstimatedComputeUnits"], Rule::Reserve(Estimate::ComputeUnits)),
    (&["resource:cpu", "resources:cpu"], Rule::Reserve(Estimate::Cpus)),
    (&["resource:memory", "resources:memory"], Rule::Reserve(Estimate::MemoryMib)),
    (&["cpu_count", "min-cores", "EstimatedCPU"], Rule::Reserve(Estimate::Cpus)),
    (&["memory_kb"], Rule::Reserve(Estimate::MemoryKib)),
    (&["min-mem", "EstimatedMemory"], Rule::Reserve(Estimate::Memory)),
    (&["max-cores"], Rule::Obey(Setting::CpuLimit)),
    (&["max-mem"], Rule::Obey(Setting::MemoryLimit)),
    (&["cores", CPUS], Rule::Obey(Setting::Cpus)),
    (&[MEMORY], Rule::Obey(Setting::Memory)),
    (&["dockerShmSize"], Rule::Obey(Setting::DockerSharedMemory)),
    (&["shm-size"], Rule::Obey(Setting::SharedMemory)),
    (&["default-timeout"], Rule::Obey(Setting::DefaultTimeout)),
    (&["termination-grace-period"], Rule::Obey(Setting::TerminationGrace)),
    (&["OSFamily", "Arch", "ISA"], Rule::MatchHost),
    (&["Pool"], Rule::Match { unset: "default" }),
    (&[WORKER], Rule::Match { unset: "any" }),
    (&[DEVICE], Rule::Obey(Setting::Devices)),
    (&[EXCLUSIVE_DEVICE], Rule::Obey(Setting::ExclusiveDevices)),
    (&[IMAGE], Rule::ObeyInContainer { setting: Setting::Image, unset: &["none"] }),
    (&["dockerRunAsRoot"], Rule::ObeyInContainer { setting: Setting::RootUser, unset: FALSE }),
    (&["dockerUser"], Rule::ObeyInContainer { setting: Setting::User, unset: DEFAULT_USER }),
    (&[USE_ENTRYPOINT], Rule::Obey(Setting::Entrypoint)),
    (&["init-dockerd", "dockerSiblingContainers"], Rule::Obey(Setting::Docker)),
    (&["enable-dockerd-tcp"], Rule::Obey(Setting::DockerTcp)),
    (&[SECRET_NAMES], Rule::Obey(Setting::Secrets)),
    (&[REGISTRY_USERNAME, REGISTRY_PASSWORD], Rule::Credential),
    (&["persistentWorkerKey", "persistentWorkerProtocol", "cache-silo-key"], Rule::UsedElsewhere),
    (&["supports-workers", "persistent-workers"], Rule::Ignore),
    (&["recycle-runner", "dockerReuse", "preserve-workspace"], Rule::Ignore),
    (&["clean-workspace-inputs", "nonroot-workspace", "overlayfs-workspace"], Rule::Ignore),
    (&["runner-recycling-key", "runner-recycling-max-wait"], Rule::Ignore),
    (&["runner-crashed-exit-codes", "transient-error-exit-codes", "retry"], Rule::Ignore),
    (&["dockerInit", "dockerUlimits", "dockerDropCapabilities", "dockerUseURandom"], Rule::Ignore),
    (&["linux-sandbox", "fake-hostname", "tmpfs", "sandboxAllowed"], Rule::Ignore),
    (
        &[
            "network-enable-ipv6",
            "enable-vfs",
            "vfs-prefetch-mode",
            "input-prefetch-mode",
            "use-oci-fetcher",
        ],
        Rule::Ignore,
    ),
    (&["use-self-hosted-executors", "OriginalPool"], Rule::Ignore),
    (&["debug-disable-measured-task-size", "debug-disable-predicted-task-size"], Rule::Ignore),
    (&["gceMachineType", "EstimatedFreeDiskBytes"], Rule::Ignore),
    (&[PRIORITY], Rule::Ignore),
    (&[ISOLATION_TYPE], Rule::RefuseValue { value: "firecracker", reason: NO_VM }),
    (&["unixUID", "unixGID"], Rule::Refuse { except: &["1000"], reason: OTHER_USER }),
    (&[PRIVILEGED], Rule::Refuse { except: FALSE, reason: NO_PRIVILEGES }),
    // Sanitizers and debuggers ask for SYS_PTRACE. An action can trace its own processes without
    // it.
    (
        &["dockerAddCapabilities"],
        Rule::Refuse { except: &["SYS_PTRACE", "CAP_SYS_PTRACE"], reason: NO_PRIVILEGES },
    ),
    (&[RUNTIME], Rule::Refuse { except: &["runc"], reason: NO_PRIVILEGES }),
    (&["persistent-volumes"], Rule::Refuse { except: &[], reason: NO_VOLUMES }),
    (&[SECRET_VALUES, SECRET_VALUES_BASE64, "run-under"], Rule::RefuseCommandEdit),
    (
        &["env-overrides", "env-overrides-base64", "env-vars", "extra-args", "include-secrets"],
        Rule::RefuseCommandEdit,
    ),
];

/// Every known name with its rule, in the order of the table.
pub(crate) fn rules() -> impl Iterator<Item = (&'static str, Rule)> {
    TABLE.iter().flat_map(|(names, rule)| names.iter().map(move |name| (*name, *rule)))
}

/// The rule of a property, or `None` if the property is unknown.
pub(crate) fn rule(name: &str) -> Option<Rule> {
    rules().find(|(known, _)| is_spelling_of(known, name)).map(|(_, rule)| rule)
}

/// Other servers' names are compared without case. Ours are common words, so they are compared
/// exactly: an operator may label workers with `Memory=large`.
pub(crate) fn is_spelling_of(known: &str, name: &str) -> bool {
    known == name || (known.eq_ignore_ascii_case(name) && !is_own_property(known))
}

/// Whether `value` is in the list, ignoring case and surrounding space.
pub(crate) fn is_one_of(value: &str, list: &[&str]) -> bool {
    list.iter().any(|listed| listed.eq_ignore_ascii_case(value.trim()))
}
