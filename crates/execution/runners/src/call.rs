//! One call of `run` on its worker: its inputs and options, and the runner that it wants.

use std::{
    fs::File,
    io::{self, Write},
    sync::Arc,
};

use bbb_digest::Digest;
use bbb_platform::run::CallOptions;
use bbb_reapi::Invalid;
use bbb_scheduler::{CallGrant, RunnerState};
use bbb_store::Subtree;
use bbb_worker::{EndedCall, Error, PreparedAction, StagedCall, TaskReporter};
use tokio::{runtime::Handle, sync::oneshot};

use crate::{
    Runners,
    files::copy_blob,
    kept::KeptPaths,
    pool::{RunnerKey, Wanted},
};

/// How much of a repository's name lists show.
const MAX_NAME_BYTES: usize = 256;

/// A [`StagedCall`] with its options.
pub(crate) struct Call {
    pub(crate) runners: Arc<Runners>,
    pub(crate) prepared: PreparedAction,
    pub(crate) tree: Arc<Subtree>,
    pub(crate) grant: Arc<CallGrant>,
    pub(crate) options: CallOptions,
    pub(crate) network_refusal: Option<String>,
    pub(crate) report: TaskReporter,
}

/// Closed once nobody waits for the call.
pub(crate) type ResultSender = oneshot::Sender<Result<EndedCall, Error>>;

impl Call {
    pub(crate) fn new(runners: Arc<Runners>, call: StagedCall) -> Result<Self, Error> {
        let StagedCall { prepared, tree, grant, network_refusal, report } = call;
        let options = prepared.loaded.options.call.clone();
        let options =
            options.ok_or_else(|| Invalid::new("platform", "does not describe a call"))?;
        Ok(Self { runners, prepared, tree, grant, options, network_refusal, report })
    }

    pub(crate) fn wanted(&self) -> Wanted<'_> {
        let Self { prepared, grant, options, .. } = self;
        let image = prepared.image.as_ref();
        let submission = &prepared.task().submission;
        let key = RunnerKey {
            owner: grant.owner.clone(),
            image: image.map(|image| image.manifest),
            host_tools: self.tools_epoch(),
            user: prepared.user,
            network: prepared.network,
        };
        let repository = &options.repository;
        let state = RunnerState {
            identity: submission.description.identity.clone(),
            repository: repository[..repository.floor_char_boundary(MAX_NAME_BYTES)].to_owned(),
            image: image.map(|image| image.digest_reference.clone()).unwrap_or_default(),
            invocation: submission.invocation.to_string(),
            ..RunnerState::default()
        };
        let secrets = submission.secrets.expose().iter().cloned().collect();
        Wanted { key, id: &submission.invocation, grant, options, secrets, state }
    }

    /// `None` in an image.
    pub(crate) fn tools_epoch(&self) -> Option<u64> {
        self.prepared.host_tools().map(|tools| tools.epoch)
    }

    /// What this call's job inherits.
    pub(crate) fn kept_paths(&self) -> KeptPaths {
        self.inherited_with(&self.options.kept_paths)
    }

    /// What a job like this one inherits if it has `named` these paths.
    pub(crate) fn inherited_with(&self, named: &[String]) -> KeptPaths {
        KeptPaths::new(&Vec::from_iter(self.prepared.environment()), named)
    }

    /// Adds a line to the command's stderr, while the command does not run.
    pub(crate) fn say(&self, line: &str) -> Result<(), Error> {
        let line = format!("buildbuildbuild: {}\n", line.replace(char::is_control, " "));
        let stderr = File::options().append(true).open(self.prepared.stderr());
        let written = stderr.and_then(|mut file| file.write_all(line.as_bytes()));
        written.map_err(|error| Error::fault("write a log", error))
    }

    /// Returns a function that writes one of the call's inputs, and blocks.
    pub(crate) fn blob_reader(&self) -> impl Fn(Digest, &mut dyn Write) -> io::Result<()> + use<> {
        let cas = Arc::clone(&self.prepared.loaded.stores.cas);
        let runtime = Handle::current();
        move |digest, sink| runtime.block_on(copy_blob(&*cas, digest, sink))
    }
}
