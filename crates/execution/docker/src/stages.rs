//! [`WithDocker`] wraps a worker's stager and runner. For an action that asks for Docker, it checks
//! the permission, runs the command as root beside a daemon, and serves the registry proxy
//! meanwhile. Other actions pass through.

use std::{io, sync::Arc};

use bbb_dyn_async::dyn_async;
use bbb_images::SourceOf;
use bbb_reapi::status::Code;
use bbb_sandbox_api::Sandbox;
use bbb_worker::{
    CommandRunner, Error, FinishedCommand, LoadedAction, Note, PreparedAction, RetryCause, Stager,
    TaskReporter,
};
use tokio::sync::mpsc;

use crate::{ca::ProxyCa, daemon::DaemonSandbox, proxy, pulls::Pulls};

const ROOT: &str = "0:0";

/// What a worker needs to run actions with Docker.
pub struct Docker {
    sandbox: Arc<dyn Sandbox>,
    source_of: Arc<SourceOf>,
    ca: ProxyCa,
    has_default_network: bool,
}

impl Docker {
    /// The commands of `sandbox` must be able to run containers. `has_default_network` says whether
    /// the worker's actions get the network without asking.
    ///
    /// # Errors
    /// If no key can be generated.
    pub fn new(
        sandbox: Arc<dyn Sandbox>,
        source_of: Arc<SourceOf>,
        has_default_network: bool,
    ) -> io::Result<Self> {
        let ca = ProxyCa::generate().map_err(io::Error::other)?;
        Ok(Self { sandbox, source_of, ca, has_default_network })
    }

    async fn admit(&self, loaded: &LoadedAction) -> Result<(), Error> {
        if !loaded.task.submission.key.restrictions.may_run_containers {
            let why = "the action asks for Docker, which needs the permission containers in the \
                       client's rule of the policy";
            return Err(Error::Refused(Code::PermissionDenied, why.into()));
        }
        if loaded.gets_network(self.has_default_network)
            && let Some(why) = self.sandbox.bridge_refusal().await
        {
            return Err(Error::Retry(
                RetryCause::WorkerSettings,
                format!("an action with Docker reaches the network only through a bridge: {why}"),
            ));
        }
        Ok(())
    }

    async fn run(
        &self,
        runner: &impl CommandRunner,
        mut prepared: PreparedAction,
    ) -> Result<FinishedCommand, Error> {
        let loaded = Arc::clone(&prepared.loaded);
        let (proxy_listener, listeners) = mpsc::channel(1);
        prepared.sandbox = Some(Arc::new(DaemonSandbox {
            inner: Arc::clone(&self.sandbox),
            data_root: prepared.folder().join("docker"),
            listens_on_tcp: loaded.options.uses_docker_tcp,
            proxy_certificate: self.ca.certificate_pem(),
            proxy_listener,
        }));
        let pulls = Arc::new(Pulls::new((self.source_of)(&loaded.task), loaded));
        // A test may skip its work and pass if a pull fails. So a fault of the cluster ends the
        // attempt, and a refusal or a registry's outage keeps the result out of the cache.
        let mut finished = tokio::select! {
            biased;
            fault = pulls.storage_fault() => return Err(Error::fault("get an image for Docker", fault)),
            Err(error) = proxy::serve(listeners, &self.ca, &pulls) => {
                return Err(Error::fault("serve images to Docker", error));
            }
            finished = runner.run(prepared) => finished?,
        };
        finished.lacked_dependency |= pulls.has_failures();
        finished.add_notes(pulls.notes());
        Ok(finished)
    }
}

/// A [`Stager`] or [`CommandRunner`] that adds Docker to the actions that ask for it.
pub struct WithDocker<T> {
    inner: T,
    docker: Option<Arc<Docker>>,
}

impl<T> WithDocker<T> {
    /// Without `docker`, such actions are left to other workers.
    pub const fn new(inner: T, docker: Option<Arc<Docker>>) -> Self {
        Self { inner, docker }
    }

    fn docker_for(&self, loaded: &LoadedAction) -> Result<Option<&Docker>, Error> {
        let lacking = || {
            Error::Retry(
                RetryCause::WorkerSettings,
                "the worker has no --sandbox_containers".into(),
            )
        };
        loaded.options.uses_docker.then(|| self.docker.as_deref().ok_or_else(lacking)).transpose()
    }
}

#[dyn_async]
impl<S: Stager> Stager for WithDocker<S> {
    async fn stage(
        &self,
        mut loaded: LoadedAction,
        report: &TaskReporter,
    ) -> Result<PreparedAction, Error> {
        let Some(docker) = self.docker_for(&loaded)? else {
            return self.inner.stage(loaded, report).await;
        };
        docker.admit(&loaded).await?;
        let requested_user = loaded.options.user.replace(ROOT.into());
        let mut prepared = self.inner.stage(loaded, report).await?;
        if !prepared.has_image() {
            let why = "an action with Docker needs a container-image that has dockerd";
            return Err(Error::Retry(RetryCause::WorkerSettings, why.into()));
        }
        if requested_user.is_some_and(|user| !user.split(':').all(|id| matches!(id, "0" | "root")))
        {
            let note = "ignored dockerUser: an action with Docker runs as root";
            prepared.notes.push(Note::Circumstance(note.into()));
        }
        Ok(prepared)
    }
}

#[dyn_async]
impl<R: CommandRunner> CommandRunner for WithDocker<R> {
    async fn run(&self, prepared: PreparedAction) -> Result<FinishedCommand, Error> {
        match self.docker_for(&prepared.loaded)? {
            Some(docker) => Box::pin(docker.run(&self.inner, prepared)).await,
            None => self.inner.run(prepared).await,
        }
    }
}
