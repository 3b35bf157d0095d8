//! The error type of the launcher and its children: the failed step and the OS error.

use std::fmt;
use std::io;

use crate::streams::OpenStreamError;

/// A step of setting a sandbox up, as an error message names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SetupStep {
    BindFolder,
    BlockSignals,
    Bridge,
    Firewall,
    ChangeIdentity,
    ChildSubreaper,
    CloseDescriptors,
    ConfigurationMissing,
    Containers,
    DeathSignal,
    Device,
    Fork,
    Cgroup,
    Hide,
    HostName,
    IdMap,
    Layers,
    Loopback,
    LoopbackPort,
    MountAttributes,
    MountDevpts,
    MountExtra,
    MountImage,
    MountOverlay,
    MountPlain,
    MountPoint,
    MountProc,
    MountRoot,
    MountShm,
    MountSysfs,
    MountTemporary,
    MountTopLayer,
    MountUserNamespace,
    NetworkNamespace,
    Namespaces,
    OpenFolder,
    OpenFuse,
    OpenOutput,
    PathOutside,
    PivotRoot,
    Poll,
    PrivateMounts,
    Processes,
    ReadSocket,
    ReceiveDescriptors,
    Seccomp,
    Show,
    ShowDevice,
    SignalDescriptor,
    Spawn,
    SystemFolder,
    UnmountFolders,
    UserNamespace,
}

impl SetupStep {
    fn describe(self) -> &'static str {
        match self {
            SetupStep::BindFolder => "bind-mount a node folder for the launcher",
            SetupStep::BlockSignals => "block signals",
            SetupStep::Bridge => "connect the network namespace",
            SetupStep::Firewall => "open a socket for nftables",
            SetupStep::ChangeIdentity => "change user and group",
            SetupStep::ChildSubreaper => "become a child subreaper",
            SetupStep::CloseDescriptors => "mark descriptors close-on-exec",
            SetupStep::ConfigurationMissing => "read the launcher's configuration",
            SetupStep::Containers => "allow containers",
            SetupStep::DeathSignal => "set the parent-death signal",
            SetupStep::Device => "create a device",
            SetupStep::Fork => "fork a process",
            SetupStep::Cgroup => "set up a cgroup",
            SetupStep::Hide => "hide a path from actions",
            SetupStep::HostName => "set the host name",
            SetupStep::IdMap => "map user and group ids",
            SetupStep::Layers => "fit the overlay's mount options into one page",
            SetupStep::Loopback => "bring the loopback interface up",
            SetupStep::LoopbackPort => "open a loopback port",
            SetupStep::MountAttributes => "change attributes of a mount",
            SetupStep::MountDevpts => "mount /dev/pts",
            SetupStep::MountExtra => "mount a folder for the action",
            SetupStep::MountImage => "mount the overlay of the image",
            SetupStep::MountOverlay => "mount the overlay of the exec root",
            SetupStep::MountPlain => "mount the plain exec root",
            SetupStep::MountPoint => "create the mount point of the exec root",
            SetupStep::MountProc => "mount /proc",
            SetupStep::MountRoot => "mount the root of the sandbox",
            SetupStep::MountShm => "mount /dev/shm",
            SetupStep::MountSysfs => "mount /sys",
            SetupStep::MountTemporary => "mount /tmp",
            SetupStep::MountTopLayer => "mount the FUSE layer",
            SetupStep::MountUserNamespace => "create a user namespace for idmapped mounts",
            SetupStep::NetworkNamespace => "create or enter a network namespace",
            SetupStep::Namespaces => "create namespaces",
            SetupStep::OpenFolder => "open a folder of the node",
            SetupStep::OpenFuse => "open /dev/fuse",
            SetupStep::OpenOutput => "open the file for stdout or stderr",
            SetupStep::PathOutside => "find a path in the sandbox's configured folders",
            SetupStep::PivotRoot => "change the root",
            SetupStep::Poll => "wait for events",
            SetupStep::PrivateMounts => "make mounts private",
            SetupStep::Processes => "limit the number of processes",
            SetupStep::ReadSocket => "read from the node",
            SetupStep::ReceiveDescriptors => "receive descriptors from the node",
            SetupStep::Seccomp => "install the system call filter",
            SetupStep::Show => "show a folder to actions",
            SetupStep::ShowDevice => "give a device to actions",
            SetupStep::SignalDescriptor => "create a signalfd",
            SetupStep::Spawn => "spawn the command",
            SetupStep::SystemFolder => "mount a system folder",
            SetupStep::UnmountFolders => "hide the folders of the node",
            SetupStep::UserNamespace => "create a user namespace",
        }
    }
}

/// A failed [`SetupStep`].
#[derive(Debug)]
pub(crate) struct SetupError {
    step: SetupStep,
    detail: String,
    source: io::Error,
}

impl SetupError {
    pub(crate) fn new(step: SetupStep, source: io::Error) -> Self {
        SetupError { step, detail: String::new(), source }
    }

    /// The last system call's error.
    pub(crate) fn last(step: SetupStep) -> Self {
        SetupError::new(step, io::Error::last_os_error())
    }

    /// The last system call's error if it returned a negative number.
    pub(crate) fn check_return(returned: i32, step: SetupStep) -> Result<(), Self> {
        if returned < 0 { Err(SetupError::last(step)) } else { Ok(()) }
    }

    /// Adds the object of the step, such as a path.
    pub(crate) fn about(mut self, detail: impl fmt::Display) -> Self {
        self.detail = detail.to_string();
        self
    }

    /// The step that failed.
    pub(crate) fn step(&self) -> SetupStep {
        self.step
    }

    /// The OS error number, if there is one.
    pub(crate) fn errno(&self) -> Option<i32> {
        self.source.raw_os_error()
    }

    /// Describes the step, without the OS error.
    pub(crate) fn what(&self) -> String {
        match self.detail.as_str() {
            "" => self.step.describe().to_owned(),
            detail => format!("{}: {detail}", self.step.describe()),
        }
    }

    /// The error number that the node receives. An error that is not the OS's gets the nearest one.
    pub(crate) fn code(&self) -> i32 {
        self.errno().unwrap_or_else(|| match self.source.kind() {
            io::ErrorKind::ArgumentListTooLong => libc::E2BIG,
            io::ErrorKind::BrokenPipe => libc::EPIPE,
            io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput => libc::EINVAL,
            io::ErrorKind::NotADirectory => libc::ENOTDIR,
            io::ErrorKind::NotFound => libc::ENOENT,
            io::ErrorKind::PermissionDenied => libc::EACCES,
            io::ErrorKind::ResourceBusy => libc::EBUSY,
            io::ErrorKind::Unsupported => libc::EOPNOTSUPP,
            _ => libc::EIO,
        })
    }
}

impl From<OpenStreamError> for SetupError {
    fn from(OpenStreamError { path, source }: OpenStreamError) -> Self {
        SetupError::new(SetupStep::OpenOutput, source).about(path.display())
    }
}

/// Names the step in which a call failed.
pub(crate) trait StepContext<T> {
    fn during(self, step: SetupStep) -> Result<T, SetupError>;
}

impl<T, E: Into<io::Error>> StepContext<T> for Result<T, E> {
    fn during(self, step: SetupStep) -> Result<T, SetupError> {
        self.map_err(|source| SetupError::new(step, source.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_without_a_number_keep_their_kind() {
        use io::ErrorKind::{ArgumentListTooLong, NotADirectory, NotFound, PermissionDenied};
        for kind in [ArgumentListTooLong, NotADirectory, NotFound, PermissionDenied] {
            let code = SetupError::new(SetupStep::MountPoint, kind.into()).code();
            assert_eq!(io::Error::from_raw_os_error(code).kind(), kind);
        }
    }
}
