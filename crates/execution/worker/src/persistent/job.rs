//! Decides whether a persistent worker can run an action, and makes its request and the key of the processes that may.

use std::{path::Path, sync::Arc};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_platform::names::{PERSISTENT_WORKER_KEY, PERSISTENT_WORKER_PROTOCOL};
use bbb_reapi::OutputPath;
use bbb_sandbox::{ExecRoot, MAX_EXCHANGED_ENTRIES, User};
use bbb_store::Subtree;

use super::{
    Declined, arguments, decline,
    protocol::{Input, Protocol, WorkRequest},
};
use crate::{
    error::blocking,
    inputs::{InputTree, Node},
    load::LoadedAction,
    run::Confinement,
    stage::Prepared,
};

/// The most bytes of paths and hashes in a request, which lists every input.
const MAX_INPUT_LIST_BYTES: usize = 64 << 20;

/// An action for a persistent worker.
pub(super) struct Job<'a> {
    pub(super) prepared: &'a Prepared,
    pub(super) key: Arc<Key>,
    pub(super) request: WorkRequest,
    /// The protocol that the client names.
    pub(super) named_protocol: Option<Protocol>,
}

/// All that is fixed when a process starts and could change a result. Actions share a process only if it is equal.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Key {
    /// Of the paths and contents of the marked files.
    tools: Digest,
    instance: InstanceName,
    /// Scopes share no process, in which one could leave something for another.
    restrictions: bbb_scheduler::Restrictions,
    clients_key: Option<String>,
    pub(super) arguments: Vec<String>,
    pub(super) environment: Vec<(String, String)>,
    pub(super) working_directory: OutputPath,
    /// The digest of the image's manifest.
    image: Option<Digest>,
    pub(super) user: User,
    pub(super) confinement: Confinement,
}

impl<'a> Job<'a> {
    /// The job for an action that has marked tools.
    pub(super) async fn of(
        prepared: &'a Prepared,
        confinement: Confinement,
    ) -> Result<Self, Declined> {
        let loaded = &*prepared.loaded;
        let command = &loaded.command;
        let (start_arguments, flag_files) = arguments::split(&command.arguments);
        if flag_files.is_empty() {
            return decline("the command names no flag file");
        }
        check_sandbox(prepared, &confinement)?;
        check_layout(loaded)?;
        let arguments = arguments::expand(loaded, flag_files).await?;
        let tree = loaded.inputs.clone();
        let working_directory = command.working_directory.clone();
        let listed =
            blocking("list the inputs", move || Ok(list(&tree, &working_directory))).await?;
        let Some((inputs, tools)) = listed else {
            return decline(format!(
                "the list of its inputs has over {} MiB",
                MAX_INPUT_LIST_BYTES >> 20
            ));
        };
        let properties = loaded.properties();
        let key = Key {
            tools,
            instance: loaded.task.submission.key.instance.clone(),
            restrictions: loaded.task.submission.key.restrictions.clone(),
            clients_key: properties.get(PERSISTENT_WORKER_KEY).map(str::to_owned),
            arguments: start_arguments,
            environment: prepared.environment().cloned().collect(),
            working_directory: command.working_directory.clone(),
            image: prepared.image.as_ref().map(|image| image.manifest),
            user: prepared.user,
            confinement,
        };
        Ok(Self {
            prepared,
            key: Arc::new(key),
            request: WorkRequest { arguments, inputs },
            named_protocol: properties.get(PERSISTENT_WORKER_PROTOCOL).and_then(Protocol::named),
        })
    }
}

fn check_sandbox(prepared: &Prepared, confinement: &Confinement) -> Result<(), Declined> {
    if matches!(prepared.root, ExecRoot::Plain(_)) {
        decline("its inputs are not staged as an overlay")
    } else if confinement.mount_point == Path::new("/") {
        decline("its inputs are the root file system")
    } else if !prepared.loaded.options.devices.is_empty() {
        decline("it asks for a device")
    } else if prepared.loaded.task.attempt > 1 {
        decline("an earlier attempt failed")
    } else {
        Ok(())
    }
}

/// The sandbox exchanges the entries of the folders down to the working directory, but not these folders themselves.
fn check_layout(loaded: &LoadedAction) -> Result<(), Declined> {
    let working_directory = Some(loaded.command.working_directory.clone());
    let fixed: Vec<_> = std::iter::successors(working_directory, OutputPath::parent).collect();
    let is_in_fixed = |path: &OutputPath| path.parent().is_none_or(|it| fixed.contains(&it));
    if loaded.command.outputs.iter().any(|output| is_in_fixed(&output.path)) {
        return decline("an output lies directly in the working directory, or above it");
    }
    let inputs = fixed.iter().map(|path| match loaded.inputs.at(path) {
        Some(Node::Directory(tree)) => tree.directory().names().count(),
        _ => 0,
    });
    let made = loaded
        .directories
        .iter()
        .filter(|path| is_in_fixed(path) && loaded.inputs.at(path).is_none());
    if inputs.sum::<usize>() + made.count() - (fixed.len() - 1) > MAX_EXCHANGED_ENTRIES {
        return decline(format!("its working directory has over {MAX_EXCHANGED_ENTRIES} entries"));
    }
    Ok(())
}

/// Lists all files by their paths from the working directory, and digests the marked ones. `None` if the list is too long.
fn list(tree: &InputTree, working_directory: &OutputPath) -> Option<(Vec<Input>, Digest)> {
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
                let facts = (&input.path, file.digest.hash(), file.is_executable, file.properties);
                tools.extend(format!("{facts:?}").into_bytes());
            }
            inputs.push(input);
        }
        if bytes > MAX_INPUT_LIST_BYTES {
            return None;
        }
        let below = tree.below().filter(|(_, below)| below.totals().files > 0);
        pending.extend(
            below.map(|(node, below)| (format!("{folder}{}/", node.name.as_str()), &**below)),
        );
    }
    Some((inputs, Digest::of(Function::Sha256, &tools)))
}
