//! Runs a command as root on a machine, through the system's `ssh`.
//!
//! The user's own configuration decides about keys, ports and jump hosts. Secrets travel on
//! standard input, and are on no command line.

use std::{fmt, process::Stdio};

use anyhow::Context as _;
use tokio::{
    process::{Child, Command},
    sync::OnceCell,
};

const AS_ROOT: &str = r#"[ "$(id -u)" = 0 ] || set -- sudo -n "$@"; exec "$@""#;
/// Turn off what people configure for their own logins, as `scp` does.
const OPENSSH_OPTIONS: [&str; 5] = [
    "-oRemoteCommand=none",
    "-oRequestTTY=no",
    "-oClearAllForwardings=yes",
    "-oForwardAgent=no",
    "-oPermitLocalCommand=no",
];

/// A machine on which commands run.
#[derive(Clone, Debug)]
pub(super) enum Host {
    Here,
    /// `HOST` or `USER@HOST`.
    Ssh(String),
}

impl Host {
    /// Starts a command with pipes for its three streams. It ends when the child is dropped.
    pub(super) async fn spawn(&self, words: &[&str]) -> anyhow::Result<Child> {
        let words = [&["sh", "-c", AS_ROOT, "sh"], words].concat();
        let mut command = match self {
            Self::Here => Command::new("env"),
            Self::Ssh(_) => Command::new("ssh"),
        };
        match self {
            Self::Here => command.args(words),
            Self::Ssh(target) => {
                command.args(ssh_options(target).await).arg(target).arg(shlex::try_join(words)?)
            }
        };
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.kill_on_drop(true).spawn().context("cannot start ssh")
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

/// Another program of that name gets no options. With `-G`, OpenSSH only prints its settings.
async fn ssh_options(target: &str) -> &'static [&'static str] {
    static IS_OPENSSH: OnceCell<bool> = OnceCell::const_new();
    let ask = async || {
        let mut command = Command::new("ssh");
        let output = command.arg("-G").args(OPENSSH_OPTIONS).arg(target).stdin(Stdio::null());
        output.output().await.is_ok_and(|output| output.status.success())
    };
    if *IS_OPENSSH.get_or_init(ask).await { &OPENSSH_OPTIONS } else { &[] }
}
