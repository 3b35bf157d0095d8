//! The error type of the launcher and its children: the failed step and the OS error.

use std::fmt;
use std::io;

use crate::streams::NoStream;

/// A step of setting a sandbox up, as an error message names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    BindFolder,
    BlockSignals,
    Bridge,
    ChangeIdentity,
    ChildSubreaper,
    CloseDescriptors,
    ConfigurationMissing,
    Containers,
    DeathSignal,
    Device,
    Fork,
    Group,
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

impl Step {
    fn describe(self) -> &'static str {
        match self {
            Step::BindFolder => "bind-mount a node folder for the launcher",
            Step::BlockSignals => "block signals",
            Step::Bridge => "connect the network namespace",
            Step::ChangeIdentity => "change user and group",
            Step::ChildSubreaper => "become a child subreaper",
            Step::CloseDescriptors => "mark descriptors close-on-exec",
            Step::ConfigurationMissing => "read the launcher's configuration",
            Step::Containers => "allow containers",
            Step::DeathSignal => "set the parent-death signal",
            Step::Device => "create a device",
            Step::Fork => "fork a process",
            Step::Group => "set up a control group",
            Step::Hide => "hide a path from actions",
            Step::HostName => "set the host name",
            Step::IdMap => "map user and group ids",
            Step::Layers => "fit the overlay's mount options into one page",
            Step::Loopback => "bring the loopback interface up",
            Step::LoopbackPort => "open a loopback port",
            Step::MountAttributes => "change attributes of a mount",
            Step::MountDevpts => "mount /dev/pts",
            Step::MountExtra => "mount a folder for the action",
            Step::MountImage => "mount the overlay of the image",
            Step::MountOverlay => "mount the overlay of the exec root",
            Step::MountPlain => "mount the plain exec root",
            Step::MountPoint => "create the mount point of the exec root",
            Step::MountProc => "mount /proc",
            Step::MountRoot => "mount the root of the sandbox",
            Step::MountShm => "mount /dev/shm",
            Step::MountSysfs => "mount /sys",
            Step::MountTemporary => "mount /tmp",
            Step::MountTopLayer => "mount the FUSE layer",
            Step::MountUserNamespace => "create a user namespace for idmapped mounts",
            Step::NetworkNamespace => "create or enter a network namespace",
            Step::Namespaces => "create namespaces",
            Step::OpenFolder => "open a folder of the node",
            Step::OpenFuse => "open /dev/fuse",
            Step::OpenOutput => "open the file for stdout or stderr",
            Step::PathOutside => "find a path in the sandbox's configured folders",
            Step::PivotRoot => "change the root",
            Step::Poll => "wait for events",
            Step::PrivateMounts => "make mounts private",
            Step::Processes => "limit the number of processes",
            Step::ReadSocket => "read from the node",
            Step::ReceiveDescriptors => "receive descriptors from the node",
            Step::Seccomp => "install the system call filter",
            Step::Show => "show a folder to actions",
            Step::ShowDevice => "give a device to actions",
            Step::SignalDescriptor => "create a signalfd",
            Step::Spawn => "spawn the command",
            Step::SystemFolder => "mount a system folder",
            Step::UnmountFolders => "hide the folders of the node",
            Step::UserNamespace => "create a user namespace",
        }
    }
}

/// A failed [`Step`].
#[derive(Debug)]
pub(crate) struct Fault {
    step: Step,
    detail: String,
    source: io::Error,
}

impl Fault {
    pub(crate) fn new(step: Step, source: io::Error) -> Self {
        Fault { step, detail: String::new(), source }
    }

    /// The last system call's error.
    pub(crate) fn last(step: Step) -> Self {
        Fault::new(step, io::Error::last_os_error())
    }

    /// The last system call's error if it returned a negative number.
    pub(crate) fn of(returned: i32, step: Step) -> Result<(), Self> {
        if returned < 0 { Err(Fault::last(step)) } else { Ok(()) }
    }

    /// Adds the object of the step, such as a path.
    pub(crate) fn about(mut self, detail: impl fmt::Display) -> Self {
        self.detail = detail.to_string();
        self
    }

    /// The step that failed.
    pub(crate) fn step(&self) -> Step {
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

impl From<NoStream> for Fault {
    fn from(NoStream { path, source }: NoStream) -> Self {
        Fault::new(Step::OpenOutput, source).about(path.display())
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {}: {}", self.what(), self.source)
    }
}

/// Names the step in which a call failed.
pub(crate) trait During<T> {
    fn during(self, step: Step) -> Result<T, Fault>;
}

impl<T> During<T> for io::Result<T> {
    fn during(self, step: Step) -> Result<T, Fault> {
        self.map_err(|source| Fault::new(step, source))
    }
}

impl<T> During<T> for rustix::io::Result<T> {
    fn during(self, step: Step) -> Result<T, Fault> {
        self.map_err(|source| Fault::new(step, source.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_without_a_number_keep_their_kind() {
        use io::ErrorKind::{ArgumentListTooLong, NotADirectory, NotFound, PermissionDenied};
        for kind in [ArgumentListTooLong, NotADirectory, NotFound, PermissionDenied] {
            let code = Fault::new(Step::MountPoint, kind.into()).code();
            assert_eq!(io::Error::from_raw_os_error(code).kind(), kind);
        }
    }
}
