//! Gets the credentials of an AWS profile from the program that its `credential_process` names.
//!
//! The format is that of "Process credential provider" in the reference of the AWS SDKs. Errors
//! quote neither the program's arguments nor its output, because any of them may be a secret.

use std::{
    io::{self, Read as _},
    os::unix::process::CommandExt as _,
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};

use object_store::aws::AwsCredential;
use rustix::{
    io::ioctl_fionbio,
    process::{Pid, Signal, kill_process_group},
};
use serde::Deserialize;
use tokio::time;

use crate::credentials::{CredentialsError, ExpiringCredentials, parse_time, permanent};

/// How long the program may run. Shorter than the timeout of the bucket's startup check, so that
/// the operator sees an error that names the program.
const TIMEOUT: Duration = Duration::from_secs(8);

const MAX_OUTPUT_BYTES: usize = 64 << 10;

/// How often the program's output is read, and its exit checked.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A command that prints credentials.
pub(super) struct CredentialProcess {
    program: String,
    arguments: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PrintedKeys {
    version: u32,
    access_key_id: String,
    secret_access_key: String,
    session_token: Option<String>,
    expiration: Option<String>,
}

impl CredentialProcess {
    /// Splits the command by the quoting rules of a shell. As in the AWS CLI, nothing is expanded.
    pub(super) fn parse(command: &str) -> Result<Self, String> {
        let mut words = shlex::split(command).unwrap_or_default().into_iter();
        let program =
            words.next().ok_or("credential_process has an unclosed quote or no program")?;
        Ok(Self { program, arguments: words.collect() })
    }

    /// Runs the program. Dropping the future kills its process group.
    pub(super) async fn run(&self) -> Result<ExpiringCredentials, CredentialsError> {
        let failed = |what: &str| {
            permanent(format!(
                "the credential_process {} {what}; run it as the node's user to see its output",
                self.program
            ))
        };
        let (status, output) = time::timeout(TIMEOUT, self.output())
            .await
            .map_err(|_| failed(&format!("did not end within {TIMEOUT:?}")))?
            .map_err(|error| failed(&format!("failed: {error}")))?;
        if !status.success() {
            return Err(failed(&format!("ended with {status}")));
        }
        let printed = serde_json::from_slice(&output).ok();
        let printed = printed.filter(|keys: &PrintedKeys| keys.version == 1).ok_or_else(|| {
            failed("printed no JSON with Version 1, AccessKeyId and SecretAccessKey")
        })?;
        let expires = printed.expiration.map(|text| {
            parse_time(&text).ok_or_else(|| failed("printed an Expiration that is not in RFC 3339"))
        });
        let keys = AwsCredential {
            key_id: printed.access_key_id,
            secret_key: printed.secret_access_key,
            token: printed.session_token.filter(|token| !token.is_empty()),
        };
        let keys = ExpiringCredentials::new(keys, expires.transpose()?)?;
        if !keys.are_valid_for(Duration::ZERO) {
            return Err(failed("printed keys that have expired"));
        }
        Ok(keys)
    }

    async fn output(&self) -> io::Result<(ExitStatus, Vec<u8>)> {
        // The node must not fork. The standard library uses `posix_spawn` unless a command sets
        // `PATH`, a user or a `pre_exec` hook.
        let mut command = Command::new(&self.program);
        command.args(&self.arguments).process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = KillOnDrop(command.spawn()?);
        let stdout = child.0.stdout.take().ok_or_else(|| io::Error::other("no stdout pipe"))?;
        ioctl_fionbio(&stdout, true)?;
        let mut stdout = stdout.take(MAX_OUTPUT_BYTES as u64 + 1);
        let mut output = Vec::new();
        loop {
            // The exit ends the output, because an agent that the program started may keep the pipe
            // open. Reading after this check misses nothing that was printed before the exit.
            let status = child.0.try_wait()?;
            match stdout.read_to_end(&mut output) {
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                _ => {}
            }
            if output.len() > MAX_OUTPUT_BYTES {
                let too_much = format!("it printed more than {MAX_OUTPUT_BYTES} bytes");
                return Err(io::Error::other(too_much));
            }
            if let Some(status) = status {
                return Ok((status, output));
            }
            time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Kills and reaps a child that is still running, with its process group.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // The id of a reaped child may belong to another process by now.
        if matches!(self.0.try_wait(), Ok(None))
            && kill_process_group(Pid::from_child(&self.0), Signal::KILL).is_ok()
        {
            let _ = self.0.wait();
        }
    }
}
