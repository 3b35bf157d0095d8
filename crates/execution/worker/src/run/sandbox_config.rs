//! Derives an action's sandbox configuration (mount point, resource limits, network and cache
//! mounts) from its platform properties and the worker's settings. Refuses actions whose needs the
//! sandbox cannot meet.

use std::{
    io,
    path::{Path, PathBuf},
};

use bbb_platform::{ActionOptions, UNIQUE_EXEC_ROOT, names::INPUT_ROOT};
use bbb_reapi::status::Code;
use bbb_sandbox_api::{
    CacheMount, Capabilities, DEFAULT_MOUNT_POINT, Enforced, Enforcement, Limits, Network,
    SandboxFeatures, UNIQUE_MOUNT_POINT,
};

use crate::{
    error::{Error, RetryCause},
    load::LoadedAction,
    run::SandboxRunner,
    settings::Settings,
    stage::prepared::PreparedAction,
};

/// Below this limit, the kernel can refuse to start a process, which looks like a machine's fault.
const MIN_MEMORY_BYTES: u64 = 256 << 10;

/// The sandbox configuration of one action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SandboxConfig {
    pub(crate) mount_point: PathBuf,
    pub(crate) limits: Limits,
    pub(crate) network: Network,
    pub(crate) caches: Vec<CacheMount>,
}

impl SandboxRunner {
    /// Fails if this worker cannot give the action the sandbox that it asks for.
    pub(crate) fn sandbox_config(&self, prepared: &PreparedAction) -> Result<SandboxConfig, Error> {
        let features = self.sandbox.features();
        let options = &prepared.loaded.options;
        if prepared.loaded.is_recheck() && !features.capabilities.isolates_network {
            let why = "a recheck must not have the network, and the worker has no namespaces";
            return Err(Error::Refused(Code::FailedPrecondition, why.into()));
        }
        let limits = action_limits(self.settings.limits, options, features.limits);
        if let Some(bytes) = limits.memory_bytes.filter(|bytes| *bytes < MIN_MEMORY_BYTES) {
            return Err(Error::Refused(
                Code::FailedPrecondition,
                format!(
                    "no command can start within a memory limit of {bytes} bytes; raise the platform \
                 property memory or max-mem, and give it a unit, as in 1024MiB"
                ),
            ));
        }
        Ok(SandboxConfig {
            mount_point: mount_point(prepared, &self.settings, features.capabilities)?,
            caches: prepared.cache.iter().flat_map(|cache| cache.mounts.clone()).collect(),
            limits,
            network: prepared.network,
        })
    }
}

/// Refuses an action that needs namespaces which the sandbox lacks. It is called before the command
/// starts, so that the refusal costs the action no attempt.
pub(crate) fn check_capabilities(
    prepared: &PreparedAction,
    settings: &Settings,
    sandbox: Capabilities,
) -> Result<(), Error> {
    if prepared.loaded.options.network == Some(false) && !sandbox.isolates_network {
        let why = "worker runs actions without namespaces, so it cannot turn the network off; \
                   use --sandbox=namespaces, or remove the action's network property";
        return Err(Error::Retry(RetryCause::WorkerSettings, why.to_owned()));
    }
    mount_point(prepared, settings, sandbox).map(drop)
}

/// Lowers the worker's `limits` to what the action asks for. A request of 0 means none.
pub fn action_limits(limits: Limits, options: &ActionOptions, enforcement: Enforcement) -> Limits {
    let lower = |limit: Option<u64>, requested: u64| match requested {
        0 => limit,
        _ => Some(limit.map_or(requested, |limit| limit.min(requested))),
    };
    // A per-process memory limit would hit programs that reserve more than they use.
    let memory_bytes =
        if enforcement.memory == Enforced::Action { options.limit.memory_bytes } else { 0 };
    let thousandths = lower(limits.cpu_thousandths.map(u64::from), options.limit.millicpus);
    Limits {
        memory_bytes: lower(limits.memory_bytes, memory_bytes),
        cpu_thousandths: thousandths.map(|share| u32::try_from(share).unwrap_or(u32::MAX)),
        shared_memory_bytes: options.shared_memory_bytes,
        ..limits
    }
}

/// The command's network: the action's choice, or else the worker's default.
pub(crate) fn network(
    loaded: &LoadedAction,
    settings: &Settings,
    features: &SandboxFeatures,
) -> Result<Network, Error> {
    let options = &loaded.options;
    if options.network == Some(true) && features.forbids_network {
        let why = "worker forbids the network (--platform=network=off), and the action asks for it";
        return Err(Error::Retry(RetryCause::WorkerSettings, why.to_owned()));
    }
    if !loaded.gets_network(settings.network) {
        return Ok(Network::Loopback);
    }
    let is_bridged =
        if options.network.is_some() { options.is_bridged } else { settings.is_bridged };
    Ok(if is_bridged || options.uses_docker { Network::Bridge } else { Network::Host })
}

/// The exec root's mount point: the action's choice, or else the worker's, or else the default that
/// the cluster's cache uses, which the task's requirement states.
pub(crate) fn mount_point(
    PreparedAction { loaded, image, .. }: &PreparedAction,
    settings: &Settings,
    sandbox: Capabilities,
) -> Result<PathBuf, Error> {
    let default = settings.input_root.as_deref();
    // With an image at `/`, the worker's default cannot put the inputs there too.
    let default = default.filter(|point| image.is_none() || *point != Path::new("/"));
    match loaded.options.input_root.as_deref().map(Path::new).or(default) {
        None if loaded.task.submission.requirement.contains(UNIQUE_EXEC_ROOT) => {
            Ok(UNIQUE_MOUNT_POINT.into())
        }
        None => Ok(DEFAULT_MOUNT_POINT.into()),
        Some(_) if !sandbox.mounts_exec_root => Err(Error::Retry(
            RetryCause::WorkerSettings,
            format!(
                "worker runs actions without namespaces, so it cannot honour {INPUT_ROOT}; \
             use --sandbox=namespaces, or remove that property"
            ),
        )),
        Some(path) => Ok(path.into()),
    }
}

/// Rejects a default input root that would fail every action using it.
pub(crate) fn check_input_root(point: &Path, sandbox: Capabilities) -> io::Result<()> {
    let refused = |reason: &str| {
        let message = format!("{INPUT_ROOT}={}: {reason}", point.display());
        Err(io::Error::new(io::ErrorKind::InvalidInput, message))
    };
    if !sandbox.mounts_exec_root {
        refused("needs namespaces, which this sandbox does not use")
    } else if !bbb_sandbox_api::is_valid_mount_point(point) {
        refused("an input root cannot be mounted there")
    } else {
        Ok(())
    }
}
