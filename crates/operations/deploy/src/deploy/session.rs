//! Runs the steps of `machine.sh` on a machine.
//!
//! One connection stays open for the whole run. It holds the machine's lock, which keeps a second
//! `deploy` out. The machine answers a heartbeat on it, so that no step waits for a dead machine,
//! and no lock outlasts a dead connection.
//!
//! Each step is a shell script on the standard input of `ssh`. Three marks divide its output:
//!
//! | mark | meaning |
//! |---|---|
//! | [`OUTPUT_MARK`] | the step's output begins; a login shell has printed whatever came before |
//! | [`STATUS_MARK`] | this line is progress for the operator, and no part of the output |
//! | [`FACTS_END`] | the step `hold` has printed the machine's facts; only heartbeats follow |

use std::{
    collections::BTreeMap, fmt, fs::File, io::Write as _, path::Path, process::Output, thread,
    time::Duration,
};

use anyhow::Context as _;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bbb_client::print;
use bbb_flags::machine_list::ListedMachine;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    process::{Child, ChildStdin, ChildStdout},
    sync::Mutex,
    time::timeout,
};

use super::{
    host::Host,
    installed::Installed,
    layout::{DEPLOY_FOLDER, FILES_FOLDER, SETTINGS_FILE, STAGED_PROGRAM},
    record::operator,
};
use crate::init::service::STATE_DIRECTORY;

const STEPS: &str = include_str!("machine.sh");
const OUTPUT_MARK: &str = "buildbuildbuild deploy\n";
const FACTS_END: &str = "\nholding\n";
const STATUS_MARK: &str = "status-of-the-node:";
/// The exit code of `ssh` for its own errors.
const SSH_FAILURE: i32 = 255;
const LOST: &str = "the connection to the machine is lost";
/// Leaves time to answer the questions of `ssh`.
const CONTACT_TIMEOUT: Duration = Duration::from_mins(1);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// After this silence the operator is told, and after [`CONTACT_TIMEOUT`] more the step fails.
const NOTED_SILENCE: Duration = Duration::from_secs(10);

/// The connection to a machine.
pub(super) struct Session {
    pub(super) host: Host,
    /// `None` once the machine is lost.
    heartbeats: Mutex<Option<BufReader<ChildStdout>>>,
    _holder: Child,
}

/// A machine that has answered.
pub(super) struct Reached {
    pub(super) session: Session,
    /// `None` with `--here`.
    pub(super) listed: Option<ListedMachine>,
    /// Whether the folder lists it as an external worker.
    pub(super) is_worker: bool,
    pub(super) installed: Installed,
}

impl Session {
    /// Connects, takes the lock unless [`Installed::lock_holder`] has it, and inspects the machine.
    pub(super) async fn open(host: Host) -> anyhow::Result<(Self, Installed)> {
        let mut holder = host.spawn(&["sh"]).await?;
        let mut stdin = holder.stdin.take().context("ssh has no input")?;
        let mut stdout = BufReader::new(holder.stdout.take().context("ssh has no output")?);
        let script = script(&call("hold", &[&operator()])?);
        let mut bytes = Vec::new();
        let read = async {
            // If `ssh` has ended, its own error says why.
            let _ = stdin.write_all(script.as_bytes()).await;
            send_heartbeats(stdin)?;
            while !bytes.ends_with(FACTS_END.as_bytes())
                && stdout.read_until(b'\n', &mut bytes).await? > 0
            {}
            anyhow::Ok(())
        };
        patiently(&host, read).await.context("ssh has got no answer for a minute")??;
        let output = String::from_utf8_lossy(&bytes);
        let Some(output) = output.strip_suffix(FACTS_END) else {
            anyhow::bail!("{}", failure(&holder.wait_with_output().await?));
        };
        let installed = Installed::parse(after_mark(output)?)?;
        Ok((Self { host, heartbeats: Mutex::new(Some(stdout)), _holder: holder }, installed))
    }

    pub(super) async fn inspect(&self) -> anyhow::Result<Installed> {
        Installed::parse(&self.step("inspect", &[]).await?)
    }

    pub(super) async fn is_lost(&self) -> bool {
        self.heartbeats.lock().await.is_none()
    }

    /// Runs a function of `machine.sh`, and returns its output.
    pub(super) async fn step(&self, name: &str, arguments: &[&str]) -> anyhow::Result<String> {
        self.commands(&call(name, arguments)?).await
    }

    /// Puts files into [`STAGE`], in place of what is there.
    pub(super) async fn stage(
        &self,
        files: &BTreeMap<String, Vec<u8>>,
        program: Option<&Path>,
    ) -> anyhow::Result<()> {
        let receive =
            |(name, bytes): (&String, &Vec<u8>)| with_input(&format!("receive {name}"), bytes);
        let receive: String = files.iter().map(receive).collect();
        self.commands(&format!("prepare\n{receive}")).await?;
        if let Some(program) = program {
            let file = tokio::fs::File::open(program).await?;
            self.run(&["sh", "-c", &format!("cat >{STAGED_PROGRAM}")], file).await?;
        }
        Ok(())
    }

    /// Runs a line of the shell that reads `bytes` in Base64.
    pub(super) async fn send(&self, command: &str, bytes: &[u8]) -> anyhow::Result<()> {
        self.commands(&with_input(command, bytes)).await.map(drop)
    }

    async fn commands(&self, commands: &str) -> anyhow::Result<String> {
        Ok(after_mark(&self.run(&["sh"], script(commands).as_bytes()).await?)?.to_owned())
    }

    /// Runs a command as root, as long as the machine answers. Its stderr becomes the error.
    async fn run(
        &self,
        words: &[&str],
        mut input: impl AsyncRead + Unpin,
    ) -> anyhow::Result<String> {
        let run = async {
            let mut child = self.host.spawn(words).await?;
            let mut stdin = child.stdin.take().context("ssh has no input")?;
            let send = async move {
                tokio::io::copy(&mut input, &mut stdin).await?;
                stdin.shutdown().await
            };
            let stdout = child.stdout.take().context("ssh has no output")?;
            let receive = read_output(stdout, |status| print(&format!("{self}: {status}\n")));
            let (sent, received, output) = tokio::join!(send, receive, child.wait_with_output());
            anyhow::Ok((sent, received, output?))
        };
        let (sent, received, output) = tokio::select! {
            biased;
            () = self.until_lost() => anyhow::bail!("{LOST}"),
            outcome = run => outcome?,
        };
        if output.status.code() == Some(SSH_FAILURE) {
            *self.heartbeats.lock().await = None;
            anyhow::bail!("{LOST}: {}", failure(&output));
        }
        anyhow::ensure!(output.status.success(), "{}", failure(&output));
        sent.context("cannot send the files")?;
        Ok(received?)
    }

    async fn until_lost(&self) {
        let mut heartbeats = self.heartbeats.lock().await;
        while let Some(lines) = &mut *heartbeats {
            if !matches!(patiently(&self.host, lines.read_u8()).await, Some(Ok(_))) {
                *heartbeats = None;
            }
        }
    }
}

impl fmt::Display for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.host.fmt(f)
    }
}

/// Says that it waits if `answer` is slow, and gives up in the end.
async fn patiently<T>(host: &Host, answer: impl Future<Output = T>) -> Option<T> {
    let mut answer = std::pin::pin!(answer);
    if let Ok(answer) = timeout(NOTED_SILENCE, &mut answer).await {
        return Some(answer);
    }
    print(&format!("{host}: waiting up to a minute for an answer\n"));
    timeout(CONTACT_TIMEOUT, answer).await.ok()
}

/// Until the command ends. This goes on while `deploy` waits for other machines or for the user.
fn send_heartbeats(stdin: ChildStdin) -> std::io::Result<()> {
    let mut stdin = File::from(stdin.into_owned_fd()?);
    thread::spawn(move || {
        while stdin.write_all(b"\n").is_ok() {
            thread::sleep(HEARTBEAT_INTERVAL);
        }
    });
    Ok(())
}

fn call(name: &str, arguments: &[&str]) -> anyhow::Result<String> {
    Ok(format!("{name} {}", shlex::try_join(arguments.iter().copied())?))
}

fn with_input(command: &str, bytes: &[u8]) -> String {
    format!("{command} <<END\n{}\nEND\n", STANDARD.encode(bytes))
}

/// The shell reads a block to its end before it runs it, so a cut connection starts no half of one.
fn script(commands: &str) -> String {
    format!(
        "{{\nsettings={SETTINGS_FILE} files={FILES_FOLDER} home={STATE_DIRECTORY} \
         state={DEPLOY_FOLDER} roster={} status_mark={STATUS_MARK}\n\
         {STEPS}echo {OUTPUT_MARK}{commands}\n}} 3<&0 </dev/null\n",
        bbb_flags::roster::FILE
    )
}

fn after_mark(output: &str) -> anyhow::Result<&str> {
    Ok(output.split_once(OUTPUT_MARK).context("ssh has run no shell")?.1)
}

/// Reads the output of a step. Each new status goes to `show` instead.
async fn read_output(
    stdout: impl AsyncRead + Unpin,
    mut show: impl FnMut(&str),
) -> std::io::Result<String> {
    let mut lines = BufReader::new(stdout);
    let mut output = String::new();
    let mut shown = String::new();
    let mut bytes = Vec::new();
    while lines.read_until(b'\n', &mut bytes).await? > 0 {
        let line = String::from_utf8_lossy(&bytes);
        match line
            .strip_prefix(STATUS_MARK)
            .map(|status| status.trim().replace(char::is_control, " "))
        {
            None => output += &line,
            Some(status) if status.is_empty() || status == shown => {}
            Some(status) => {
                show(&status);
                shown = status;
            }
        }
        bytes.clear();
    }
    Ok(output)
}

/// A machine's output must not control the terminal.
fn failure(Output { status, stderr, .. }: &Output) -> String {
    let text = String::from_utf8_lossy(stderr);
    if text.trim().is_empty() {
        return format!("a step has failed without a message ({status})");
    }
    let lines = text.trim().lines().map(|line| line.replace(char::is_control, " "));
    Vec::from_iter(lines).join("\n    ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn shows_each_new_status_once_and_keeps_it_out_of_the_output() {
        let statuses = ["", "2 calls", "2 calls", "1 call", ""];
        let lines = statuses.map(|status| format!("{STATUS_MARK}{status}\n")).concat();
        let mut shown = Vec::new();
        let text = format!("before\n{lines}after");
        let output = read_output(text.as_bytes(), |status| shown.push(status.to_owned())).await;
        assert_eq!(output.unwrap(), "before\nafter");
        assert_eq!(shown, ["2 calls", "1 call"]);
    }
}
