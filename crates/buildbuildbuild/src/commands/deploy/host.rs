//! Runs the steps of `machine.sh` on a machine, through the system's `ssh`, and reads what the
//! machine has installed.
//!
//! `ssh` gets no options, so the user's own configuration decides about keys, ports and jump hosts.
//! Secrets travel on standard input, and are on no command line.

use std::{
    collections::BTreeMap, fmt, net::SocketAddr, path::Path, process::Stdio, time::Duration,
};

use anyhow::Context as _;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bbb_client::print;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncWriteExt as _, BufReader},
    process::Command,
    time::timeout,
};

use crate::commands::init::service::STATE_DIRECTORY;

pub(super) const SETTINGS_FILE: &str = "/etc/default/buildbuildbuild";
/// Has a copy of each file that the settings name.
pub(super) const FILES_FOLDER: &str = "/etc/buildbuildbuild";
const DEPLOY_FOLDER: &str = "/var/lib/buildbuildbuild-deploy";
/// Has what is being checked.
pub(super) const STAGE: &str = "/var/lib/buildbuildbuild-deploy/next";
pub(super) const STAGED_PROGRAM: &str = "/var/lib/buildbuildbuild-deploy/next/buildbuildbuild";
const PACKAGED_PROGRAM: &str = "/usr/bin/buildbuildbuild";

const STEPS: &str = include_str!("machine.sh");
const AS_ROOT: &str = r#"[ "$(id -u)" = 0 ] || set -- sudo -n "$@"; exec "$@""#;
/// Sets the output of a step apart from what a login shell prints.
const OUTPUT_MARK: &str = "buildbuildbuild deploy\n";
/// Begins a line with the status of the node, which is shown while the step runs.
const STATUS_MARK: &str = "status-of-the-node:";
/// Leaves time to answer the questions of `ssh`.
const CONTACT_TIMEOUT: Duration = Duration::from_mins(1);

/// A machine on which steps run.
#[derive(Clone, Debug)]
pub(super) enum Host {
    Here,
    /// `HOST` or `USER@HOST`.
    Ssh(String),
}

/// What a machine has, before `deploy` changes it.
#[derive(Debug, Default)]
pub(super) struct Installed {
    /// As `uname -m` prints it.
    pub(super) architecture: String,
    /// Is equal for two names of one machine.
    pub(super) identity: String,
    /// Where the binary belongs.
    pub(super) program: String,
    pub(super) checksum: Option<String>,
    pub(super) version: String,
    pub(super) is_running: bool,
    /// Whether the node may run with other files than those on the disk.
    pub(super) is_outdated: bool,
    /// Where its peers reach the node, if it runs in a cluster.
    pub(super) address: Option<SocketAddr>,
    /// Empty if there are no settings.
    pub(super) variables: BTreeMap<String, String>,
    pub(super) unit: String,
    pub(super) record: Vec<u8>,
    pub(super) files: BTreeMap<String, Vec<u8>>,
}

impl Host {
    pub(super) async fn inspect(&self) -> anyhow::Result<Installed> {
        let facts = timeout(CONTACT_TIMEOUT, self.step("inspect", &[])).await;
        Installed::parse(&facts.ok().context("ssh has got no answer for a minute")??)
    }

    /// Runs a function of `machine.sh`, and returns its output.
    pub(super) async fn step(&self, name: &str, arguments: &[&str]) -> anyhow::Result<String> {
        self.script(&format!("{name} {}", shlex::try_join(arguments.iter().copied())?)).await
    }

    /// Puts files into [`STAGE`], in place of what is there.
    pub(super) async fn stage(
        &self,
        files: &BTreeMap<String, Vec<u8>>,
        program: Option<&Path>,
    ) -> anyhow::Result<()> {
        let receive =
            |(name, bytes)| format!("receive {name} <<END\n{}\nEND\n", STANDARD.encode(bytes));
        self.script(&format!("prepare\n{}", files.iter().map(receive).collect::<String>())).await?;
        if let Some(program) = program {
            let file = tokio::fs::File::open(program).await?;
            self.run(&["sh", "-c", &format!("cat >{STAGED_PROGRAM}")], file).await?;
        }
        Ok(())
    }

    /// The shell reads a block to its end before it runs it, so a cut connection starts no half of
    /// one.
    async fn script(&self, commands: &str) -> anyhow::Result<String> {
        let script = format!(
            "{{\nsettings={SETTINGS_FILE} files={FILES_FOLDER} home={STATE_DIRECTORY} \
             state={DEPLOY_FOLDER} status_mark={STATUS_MARK}\n{STEPS}echo {OUTPUT_MARK}{commands}\n}} </dev/null\n"
        );
        let output = self.run(&["sh"], script.as_bytes()).await?;
        let (_, output) = output.split_once(OUTPUT_MARK).context("ssh has run no shell")?;
        Ok(output.to_owned())
    }

    /// Runs a command as root. Its standard error becomes the error.
    async fn run(
        &self,
        words: &[&str],
        mut input: impl AsyncRead + Unpin,
    ) -> anyhow::Result<String> {
        let words = [&["sh", "-c", AS_ROOT, "sh"], words].concat();
        let mut command = match self {
            Self::Here => Command::new("env"),
            Self::Ssh(_) => Command::new("ssh"),
        };
        match self {
            Self::Here => command.args(words),
            Self::Ssh(target) => command.arg(target).arg(shlex::try_join(words)?),
        };
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn().context("cannot start ssh")?;
        let mut stdin = child.stdin.take().context("ssh has no input")?;
        let send = async move {
            tokio::io::copy(&mut input, &mut stdin).await?;
            stdin.shutdown().await
        };
        let stdout = child.stdout.take().context("ssh has no output")?;
        let receive = read_output(stdout, |status| print(&format!("{self}: {status}\n")));
        let (sent, received, output) = tokio::join!(send, receive, child.wait_with_output());
        let output = output?;
        let errors = String::from_utf8_lossy(&output.stderr);
        anyhow::ensure!(output.status.success(), "{}", printable(errors.trim(), output.status));
        sent.context("cannot send the files")?;
        Ok(received?)
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Here => "this machine",
            Self::Ssh(target) => target,
        })
    }
}

impl Installed {
    pub(super) fn is_packaged(&self) -> bool {
        self.program == PACKAGED_PROGRAM
    }

    fn parse(facts: &str) -> anyhow::Result<Self> {
        let mut this = Self::default();
        let mut config = Vec::new();
        let text = |encoded| anyhow::Ok(bbb_textfile::decode(&STANDARD.decode(encoded)?));
        for line in facts.lines() {
            let (fact, value) = line.split_once(' ').unwrap_or((line, ""));
            match fact {
                "architecture" => value.clone_into(&mut this.architecture),
                "identity" => value.clone_into(&mut this.identity),
                "program" => value.clone_into(&mut this.program),
                "checksum" => this.checksum = value.split(' ').next().map(str::to_owned),
                "version" => this.version = version_in(value),
                "running" => this.is_running = true,
                "interrupted" | "outdated" => this.is_outdated = true,
                "config" => config.push(value),
                "settings" => {
                    let all = bbb_textfile::systemd_variables(&text(value)?).into_iter();
                    let set = all.filter(|(_, variable)| !variable.value.is_empty());
                    this.variables = set.map(|(name, variable)| (name, variable.value)).collect();
                }
                "unit" => this.unit = text(value)?,
                "record" => this.record = STANDARD.decode(value)?,
                "file" => {
                    let (name, encoded) = value.split_once(' ').unwrap_or((value, ""));
                    this.files.insert(name.to_owned(), STANDARD.decode(encoded)?);
                }
                _ => anyhow::bail!("the machine has answered with an unexpected line"),
            }
        }
        let host = value_in_force(&config, "advertise_host").and_then(|it| it.parse().ok());
        let port = value_in_force(&config, "port").and_then(|it| it.parse().ok());
        this.address = host.zip(port).map(|(host, port)| SocketAddr::new(host, port));
        Ok(this)
    }
}

/// Reads the output of a step. Each new status goes to `show` instead.
async fn read_output(
    stdout: impl AsyncRead + Unpin,
    mut show: impl FnMut(&str),
) -> std::io::Result<String> {
    let mut lines = BufReader::new(stdout);
    let (mut output, mut shown, mut bytes) = (String::new(), String::new(), Vec::new());
    while lines.read_until(b'\n', &mut bytes).await? > 0 {
        let line = String::from_utf8_lossy(&bytes);
        match line.strip_prefix(STATUS_MARK).map(|it| it.trim().replace(char::is_control, " ")) {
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

/// The version in the output of `--version`.
pub(super) fn version_in(line: &str) -> String {
    line.trim().trim_start_matches("buildbuildbuild ").to_owned()
}

/// Reads a flag's value from the lines of `--print_config`, which every release has.
fn value_in_force<'a>(lines: &[&'a str], flag: &str) -> Option<&'a str> {
    let (default, given) = (format!("# {flag}: "), format!("{flag}="));
    lines.iter().enumerate().find_map(|(index, line)| {
        let value = line.strip_prefix(&default).or_else(|| line.strip_prefix(&given))?;
        lines.get(index + 1).and_then(|next| next.strip_prefix("# In force: ")).or(Some(value))
    })
}

/// A machine's output must not control the terminal.
fn printable(text: &str, status: std::process::ExitStatus) -> String {
    if text.is_empty() {
        return format!("a step has failed without a message ({status})");
    }
    let lines = text.lines().map(|line| line.replace(char::is_control, " "));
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

    #[test]
    fn finds_the_address_however_it_is_set() {
        for (config, address) in [
            ("# port: 1234\n# advertise_host: 10.0.0.7", Some("10.0.0.7:1234")),
            ("port=99\nadvertise_host={{ X }}\n# In force: fd00::1", Some("[fd00::1]:99")),
            ("# port: 1234\n# advertise_host: not used, because the node is in no cluster", None),
        ] {
            let facts: String = config.lines().map(|line| format!("config {line}\n")).collect();
            let found = Installed::parse(&facts).unwrap().address;
            assert_eq!(found.map(|it| it.to_string()).as_deref(), address);
        }
    }
}
