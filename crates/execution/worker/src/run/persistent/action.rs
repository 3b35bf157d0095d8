//! Decides whether a persistent worker can run an action. If so, builds its `WorkRequest` and the
//! [`WorkerKey`] that selects a matching process.

use std::{path::Path, sync::Arc};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_disk::input_mode;
use bbb_platform::names::{PERSISTENT_WORKER_KEY, PERSISTENT_WORKER_PROTOCOL};
use bbb_reads::SubtreeEntry;
use bbb_reapi::OutputPath;
use bbb_sandbox_api::{Capabilities, Network, User};
use bbb_staging::InputTree;
use bbb_store::Subtree;

use super::{
    Declined, arguments, decline,
    protocol::{Input, Protocol, WorkRequest},
};
use crate::{
    error::blocking, load::LoadedAction, run::sandbox_config::SandboxConfig,
    stage::prepared::PreparedAction,
};

/// The most bytes of paths and hashes in a request, which lists every input.
const MAX_INPUT_LIST_BYTES: usize = 64 << 20;

const TOOL_ID_DIGITS: usize = 32;

/// An action for a persistent worker.
pub(super) struct PersistentAction<'a> {
    pub(super) prepared: &'a PreparedAction,
    pub(super) key: Arc<WorkerKey>,
    pub(super) request: WorkRequest,
    /// The protocol that the client names.
    pub(super) named_protocol: Option<Protocol>,
}

/// All that is fixed when a process starts and could change a result. Actions share a process only
/// if it is equal.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct WorkerKey {
    /// The digest of the paths and contents of the files that are marked as tools.
    tools: Digest,
    instance: InstanceName,
    /// Scopes share no process, in which one could leave something for another.
    restrictions: bbb_scheduler::Restrictions,
    /// The platform property `persistentWorkerKey`.
    clients_key: Option<String>,
    pub(super) arguments: Vec<String>,
    pub(super) environment: Vec<(String, String)>,
    pub(super) working_directory: OutputPath,
    /// The digest of the image's manifest.
    image: Option<Digest>,
    /// See [`bbb_inventory::ToolUse::epoch`].
    host_tools: Option<u64>,
    pub(super) user: User,
    pub(super) sandbox_config: SandboxConfig,
}

impl WorkerKey {
    /// A hash that names the tool on all nodes. Stored with results and with shortcut bans, so the
    /// hashed bytes must not change.
    pub(super) fn tool(&self) -> String {
        let image = self.image.map(|image| image.hex().as_str().to_owned()).unwrap_or_default();
        let files = self.tools.hex();
        let parts = [self.instance.as_str(), files.as_str(), &image, &self.arguments.join("\0")];
        let digest = Digest::of(Function::Sha256, parts.join("\0").as_bytes());
        digest.hex().as_str()[..TOOL_ID_DIGITS].to_owned()
    }
}

impl<'a> PersistentAction<'a> {
    /// Checks an action that has marked tools, and builds its request and key.
    pub(super) async fn of(
        prepared: &'a PreparedAction,
        sandbox_config: SandboxConfig,
        sandbox: Capabilities,
    ) -> Result<Self, Declined> {
        let loaded = &*prepared.loaded;
        let command = &loaded.command;
        let (start_arguments, flag_files) = arguments::split(&command.arguments);
        if flag_files.is_empty() {
            return decline("the command names no flag file");
        }
        check_sandbox(prepared, &sandbox_config, sandbox)?;
        check_outputs(loaded)?;
        let arguments = arguments::expand(loaded, flag_files).await?;
        let tree = loaded.inputs.clone();
        let working_directory = command.working_directory.clone();
        let listed =
            blocking("list the inputs", move || Ok(list_inputs(&tree, &working_directory))).await?;
        let Some((inputs, tools)) = listed else {
            return decline(format!(
                "the list of its inputs has over {} MiB",
                MAX_INPUT_LIST_BYTES >> 20
            ));
        };
        let properties = loaded.properties();
        let key = WorkerKey {
            tools,
            instance: loaded.task.submission.key.instance.clone(),
            restrictions: loaded.task.submission.key.restrictions.clone(),
            clients_key: properties.get(PERSISTENT_WORKER_KEY).map(str::to_owned),
            arguments: start_arguments,
            environment: prepared.environment().cloned().collect(),
            working_directory: command.working_directory.clone(),
            image: prepared.image.as_ref().map(|image| image.manifest),
            host_tools: prepared.host_tools().map(|tools| tools.epoch),
            user: prepared.user,
            sandbox_config,
        };
        Ok(Self {
            prepared,
            key: Arc::new(key),
            request: WorkRequest { arguments, inputs },
            named_protocol: properties.get(PERSISTENT_WORKER_PROTOCOL).and_then(Protocol::named),
        })
    }
}

fn check_sandbox(
    prepared: &PreparedAction,
    sandbox_config: &SandboxConfig,
    sandbox: Capabilities,
) -> Result<(), Declined> {
    if !(sandbox.suspends_commands && sandbox.mounts_exec_root && sandbox.isolates_network) {
        decline("the worker has no namespaces")
    } else if prepared.loaded.is_recheck() {
        decline("it is a recheck")
    } else if sandbox_config.network != Network::Loopback {
        // Such an action may run only once, so neither a plain execution after a fault nor a
        // recheck could follow.
        decline("it has the network")
    } else if sandbox_config.mount_point == Path::new("/") {
        decline("its inputs are the root file system")
    } else if prepared.loaded.options.uses_devices_or_resources() {
        decline("it asks for a device or a counted resource")
    } else if prepared.loaded.options.uses_docker_or_secrets() {
        decline("it asks for Docker or a secret")
    } else if prepared.image.as_ref().is_some_and(|image| !image.entrypoint.is_empty()) {
        decline("it runs below its image's entry point")
    } else if prepared.task().attempt > 1 {
        decline("an earlier attempt failed")
    } else {
        Ok(())
    }
}

/// Declines an action with an input at an output's path, because those paths are cleared before a
/// request. An empty folder is allowed, since Bazel sends one for each output folder.
fn check_outputs(loaded: &LoadedAction) -> Result<(), Declined> {
    let has_input = |path| match loaded.inputs.at(path) {
        Some(SubtreeEntry::Directory(tree)) => tree.directory().names().next().is_some(),
        node => node.is_some(),
    };
    if loaded.command.outputs.iter().any(|output| has_input(&output.path)) {
        return decline("an output is also an input");
    }
    Ok(())
}

/// Lists all files by their paths from the working directory, and digests those that are marked as
/// tools. `None` if the list is too long.
fn list_inputs(tree: &InputTree, working_directory: &OutputPath) -> Option<(Vec<Input>, Digest)> {
    let mut inputs = Vec::new();
    let mut tools = Vec::new();
    let mut bytes = 0;
    let depth = working_directory.segments().count();
    let inside = format!("{working_directory}/");
    let mut pending: Vec<(String, &Subtree)> = vec![(String::new(), tree)];
    while let Some((folder, tree)) = pending.pop() {
        let shown = folder
            .strip_prefix(&inside)
            .map_or_else(|| "../".repeat(depth) + &folder, str::to_owned);
        for file in &tree.directory().files {
            let input = Input {
                path: format!("{shown}{}", file.name.as_str()),
                digest: file.digest.hex().as_bytes().to_vec(),
            };
            bytes += input.path.len() + input.digest.len();
            if file.is_tool {
                let mode = file.properties.unix_mode.unwrap_or(input_mode(file.is_executable));
                tools.extend(format!("{}\0{mode:o}\0", input.path).into_bytes());
                tools.extend(&input.digest);
            }
            inputs.push(input);
        }
        if bytes > MAX_INPUT_LIST_BYTES {
            return None;
        }
        let below = tree.children().filter(|(_, below)| below.totals().files > 0);
        pending.extend(
            below.map(|(node, below)| (format!("{folder}{}/", node.name.as_str()), &**below)),
        );
    }
    Some((inputs, Digest::of(Function::Sha256, &tools)))
}
