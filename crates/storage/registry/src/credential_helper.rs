//! Gets registry credentials from Docker's credential helpers.
//!
//! `docker-credential-NAME get` reads a server's address from stdin, and prints JSON with
//! `Username` and `Secret`. Errors never quote a helper's output, which may hold a secret.

use std::{
    io::{self, Write as _},
    process::{ExitStatus, Stdio},
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_sync::{SingleFlight, lock};
use quick_cache::unsync::Cache;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::Deserialize;
use tokio::{
    io::AsyncReadExt as _,
    process::{Child, Command},
    sync::Semaphore,
    time::{self, Instant},
};

use crate::{PullCredentials, Settings, repository::CredentialsSource};

/// Clients choose the registries, and so the number of queries.
const MAX_RUNNING: usize = 8;
const MAX_ANSWERS: usize = 256;

const MAX_OUTPUT_BYTES: u64 = 64 << 10;

/// A pipe takes this much without blocking.
pub(crate) const MAX_SERVER_BYTES: usize = 512;

/// What a helper prints, with a failing exit code, for a server that it does not know.
const NOT_FOUND: &[u8] = b"credentials not found in native keychain";

/// The user name that marks the secret as an OAuth refresh token.
const IDENTITY_TOKEN: &str = "<token>";

/// A helper, and the server to ask it about.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct HelperQuery {
    /// The program's name without `docker-credential-`.
    pub(crate) helper: String,
    pub(crate) server: String,
    /// Whether `credHelpers` names the helper for this server, so that an answer without a login is
    /// a failure. ECR's helper reports its errors that way.
    pub(crate) expects_login: bool,
}

/// Runs helpers, and caches their answers.
pub(crate) struct CredentialHelpers {
    answers: Mutex<Cache<HelperQuery, Answer>>,
    runs: SingleFlight<HelperQuery, CredentialsSource>,
    running: Semaphore,
    fresh_for: Duration,
    timeout: Duration,
}

#[derive(Clone)]
struct Answer {
    credentials: CredentialsSource,
    /// Whether the last run failed, which has been logged.
    has_failed: bool,
    received: Instant,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PrintedLogin {
    username: String,
    secret: String,
}

impl CredentialHelpers {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            answers: Mutex::new(Cache::new(MAX_ANSWERS)),
            runs: SingleFlight::default(),
            running: Semaphore::new(MAX_RUNNING),
            fresh_for: settings.helper_fresh_for,
            timeout: settings.helper_timeout,
        }
    }

    /// The helper's login. While the helper fails, its last login is used. Without one, public
    /// images can still be pulled.
    pub(crate) async fn get(self: &Arc<Self>, query: HelperQuery) -> CredentialsSource {
        let this = Arc::clone(self);
        self.runs.join_or_start(query.clone(), async move { this.answer(query).await }).0.await
    }

    async fn answer(&self, query: HelperQuery) -> CredentialsSource {
        let last = lock(&self.answers).get(&query).cloned();
        if let Some(last) = last.as_ref().filter(|last| last.received.elapsed() < self.fresh_for) {
            return last.credentials.clone();
        }
        let run = async {
            // The semaphore is never closed.
            let _permit = self.running.acquire().await;
            query.run().await
        };
        let outcome = time::timeout(self.timeout, run).await;
        let outcome =
            outcome.unwrap_or_else(|_| Err(format!("did not answer within {:?}", self.timeout)));
        let has_failed = outcome.is_err();
        let credentials = outcome.unwrap_or_else(|what| {
            let error = format!("{} {what}", query.program());
            if !last.as_ref().is_some_and(|last| last.has_failed) {
                tracing::warn!(
                    id = "credential_helper_failed", server = query.server, error,
                    "Failed to get a login from a credential helper; using its last login, the one in auths, or none. Check that the helper is installed, and run it as the node's user to see its output"
                );
            }
            match last.map(|last| last.credentials) {
                Some(login @ CredentialsSource::Operator(_)) => login,
                _ => CredentialsSource::FailedHelper(error),
            }
        });
        let answer =
            Answer { credentials: credentials.clone(), has_failed, received: Instant::now() };
        lock(&self.answers).insert(query, answer);
        credentials
    }
}

impl HelperQuery {
    fn program(&self) -> String {
        format!("docker-credential-{}", self.helper)
    }

    /// An error continues a sentence that begins with the program's name.
    async fn run(&self) -> Result<CredentialsSource, String> {
        let (status, output) = self.output().await.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => "is not in the node's PATH".to_owned(),
            _ => format!("failed: {error}"),
        })?;
        let login = if status.success() {
            let printed = serde_json::from_slice::<PrintedLogin>(&output);
            let printed = printed.map_err(|_| "printed no JSON with Username and Secret")?;
            // `docker-credential-pass` 0.6 prints empty fields for a server that it does not know.
            Some(printed).filter(|login| !login.secret.is_empty())
        } else if output.trim_ascii() == NOT_FOUND {
            None
        } else {
            return Err(format!("ended with {status}"));
        };
        match login {
            Some(login) if login.username == IDENTITY_TOKEN => {
                Err("gave an identity token, but only passwords are supported".to_owned())
            }
            Some(PrintedLogin { username, secret: password }) => {
                Ok(CredentialsSource::Operator(PullCredentials { username, password }))
            }
            None if self.expects_login => Err(format!("has no login for {}", self.server)),
            None => Ok(CredentialsSource::Anonymous),
        }
    }

    /// Dropping the future kills the helper's process group.
    async fn output(&self) -> io::Result<(ExitStatus, Vec<u8>)> {
        let (stdin, mut writer) = io::pipe()?;
        writer.write_all(self.server.as_bytes())?;
        drop(writer);
        // The node must not fork. The standard library uses `posix_spawn` unless a command sets
        // `PATH`, a user or a `pre_exec` hook.
        let mut command = Command::new(self.program());
        command.arg("get").process_group(0);
        command.stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = KillOnDrop(command.spawn()?);
        let stdout = child.0.stdout.take().ok_or_else(|| io::Error::other("no stdout pipe"))?;
        let mut output = Vec::new();
        if stdout.take(MAX_OUTPUT_BYTES + 1).read_to_end(&mut output).await? as u64
            > MAX_OUTPUT_BYTES
        {
            return Err(io::Error::other(format!("it printed more than {MAX_OUTPUT_BYTES} bytes")));
        }
        Ok((child.0.wait().await?, output))
    }
}

/// Kills the process group of a child that has not been reaped. Tokio reaps the child afterwards.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}
