//! The node's end of a [`Session`]. `launcher::session` is the other end.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use bbb_dyn_async::dyn_async;

use crate::bridge::Bridge;
use crate::control::ControlSocket;
use crate::firewall::Firewalls;
use crate::message::{CommandEnd, ControlCall, SessionCommand, environment_with_path};
use crate::process::{Submitted, to_status};
use crate::{Control, Error, Network, Request, Session, Status, Survivors};

/// The handles to an init that waits for commands.
pub(crate) struct LinuxSession {
    pub(crate) control: ControlSocket,
    /// The socket on which the init reports the end of the current command.
    pub(crate) end: Option<ControlSocket>,
    pub(crate) bridge: Option<Bridge>,
    pub(crate) firewalls: Firewalls,
    /// Kills the sandbox on drop.
    pub(crate) _process: Submitted,
}

#[dyn_async]
impl Session for LinuxSession {
    async fn start(&mut self, request: &Request, stdin: Option<OwnedFd>) -> Result<(), Error> {
        request.check_command()?;
        let command = SessionCommand {
            arguments: request.arguments.clone(),
            environment: environment_with_path(request.environment.clone()),
            working_directory: request.mount_point.join(&request.working_directory),
            secrets: request.secrets.clone(),
            stream_bytes: request.limits.stream_bytes,
            has_stdin: stdin.is_some(),
        };
        // The init no longer sees the node's folders, so it gets the files as descriptors.
        let open = |path: &Path| File::options().append(true).open(path).map(OwnedFd::from);
        let descriptors = || {
            let (end, theirs) = ControlSocket::pair()?;
            Ok((end, [open(&request.stdout)?, open(&request.stderr)?, theirs]))
        };
        let (end, passed) = descriptors()
            .map_err(|source| Error::Setup { what: "open the command's output".into(), source })?;
        self.control.send(&ControlCall::Start(Box::new(command))).await?;
        self.control.send_descriptors(&Vec::from_iter(passed.into_iter().chain(stdin))).await?;
        self.end = Some(end);
        Ok(())
    }

    async fn wait(&mut self) -> Result<Status, Error> {
        let end = self.end.as_mut().ok_or(Error::Lost)?;
        let drain_bridge = async {
            if let Some(bridge) = &mut self.bridge {
                bridge.serve().await;
            }
            std::future::pending().await
        };
        let ended = tokio::select! {
            ended = end.receive() => ended?,
            never = drain_bridge => never,
        };
        match ended {
            CommandEnd::Exited(wait_status) => Ok(to_status(wait_status)),
            CommandEnd::NotStarted(code) => {
                let source = io::Error::from_raw_os_error(code);
                Err(Error::Setup { what: "start the command".into(), source })
            }
            CommandEnd::LostOutput(code) => Err(Error::Stream(io::Error::from_raw_os_error(code))),
        }
    }

    async fn interrupt(&mut self) -> Result<(), Error> {
        self.control.send(&ControlCall::Interrupt).await
    }

    async fn end_processes_except(&mut self, prefix: &str) -> Result<Survivors, Error> {
        self.control.call(&ControlCall::EndProcessesExcept(prefix.to_owned())).await
    }

    async fn open_network(&mut self, network: Network) -> Result<(), Error> {
        let firewall = self.bridge.as_ref().map(|bridge| Arc::clone(&bridge.firewall));
        let firewall = firewall.ok_or_else(|| Error::Invalid("no network is withheld".into()))?;
        let opened = self.firewalls.open(firewall, network).await;
        opened.map_err(|source| Error::Setup { what: "open a network".into(), source })
    }

    fn control(&mut self) -> &mut dyn Control {
        &mut self.control
    }
}
