//! The launcher's pool of cgroups (v2 or v1). A cgroup limits all processes of one action together,
//! and records their peak memory and out-of-memory kills.
//!
//! The `cgroup_helper` process creates and removes cgroups, because the launcher gives up the
//! node's privileges. The launcher receives their open files and reuses each cgroup, since creating
//! and removing one is slow. Only the command enters the cgroup: its init must survive when the
//! memory limit is reached.

use std::fs::File;
use std::io::{self, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;

use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendFlags, SocketFlags,
    SocketType,
};
use rustix::process::Pid;

use super::cgroup_helper::CgroupParents;
use super::cgroupfs::{self, CONTROL_FILES, ControlFile, MAX_FILES};
use crate::Limits;
use crate::message::OomKill;
use crate::setup_error::{SetupError, SetupStep, StepContext};
use crate::sys::{self, Forked};

/// The CPU quota period, in microseconds.
const PERIOD_US: u64 = 100_000;

/// A removed cgroup stays in kernel memory while pages are charged to it. With this many such
/// cgroups, a cgroup is reused even if its peak cannot be reset.
const MAX_DYING_CGROUPS: u64 = 1000;

/// A v1 cgroup has reached its memory limit if its peak came this close: the kernel charges pages
/// in batches.
const LIMIT_SLACK_BYTES: u64 = 2 << 20;

/// The limits that cgroups can enforce on this machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Controllers {
    pub(crate) memory: bool,
    pub(crate) processes: bool,
    pub(crate) cpu: bool,
}

/// The launcher's pool of idle cgroups and its connection to the cgroup helper.
pub(crate) struct CgroupPool {
    cgroup_helper: OwnedFd,
    helper_pid: Pid,
    is_v2: bool,
    /// Whether actions manage a child of their cgroup, to run containers. Such a cgroup is never
    /// reused.
    delegates: bool,
    pub(crate) controllers: Controllers,
    idle: Vec<Cgroup>,
    /// The number of the next cgroup to create.
    next_number: u32,
}

/// One cgroup, for one action at a time.
pub(crate) struct Cgroup {
    number: u32,
    files: Vec<(ControlFile, File)>,
    is_v2: bool,
    /// The limits that are in force; `None` in a new cgroup and after a failed write.
    limits: Option<Limits>,
    /// The counters `oom_kill` and, in v2, `oom` when the action started.
    kills_before: u64,
    ooms_before: u64,
    baseline: PeakBaseline,
}

/// A cgroup's peak memory reading just before an action starts.
#[derive(Clone, Copy, Debug)]
enum PeakBaseline {
    /// The peak was reset to the current usage: page cache left by earlier actions.
    AfterReset(u64),
    /// The peak of earlier actions, which v2 cannot reset before Linux 6.12. Such a cgroup is
    /// removed after one action, subject to [`MAX_DYING_CGROUPS`].
    NotReset(u64),
}

impl CgroupPool {
    /// Forks the cgroup helper. Must be called while this process has the node's privileges.
    /// Returns `None` if cgroups cannot be created.
    pub(crate) fn start(delegates: bool) -> Option<Self> {
        let parents = CgroupParents::find()?;
        let parents = if delegates { parents.with_delegation()? } else { parents };
        let is_v2 = parents.is_v2;
        let (cgroup_helper, theirs) = rustix::net::socketpair(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )
        .ok()?;
        let helper_pid = match sys::fork(0).ok()? {
            Forked::Child => {
                drop(cgroup_helper);
                parents.serve(&theirs);
                sys::exit(0)
            }
            Forked::Parent(pid) => pid,
        };
        drop(theirs);
        let mut cgroups = CgroupPool {
            cgroup_helper,
            helper_pid,
            is_v2,
            delegates,
            controllers: Controllers::default(),
            idle: Vec::new(),
            next_number: 0,
        };
        let cgroup = cgroups.create().ok()?;
        let has = |control_file| cgroup.files.iter().any(|(has, _)| *has == control_file);
        cgroups.controllers = Controllers {
            memory: has(ControlFile::Memory),
            processes: has(ControlFile::Processes),
            cpu: has(ControlFile::Cpu),
        };
        cgroups.idle.push(cgroup);
        Some(cgroups)
    }

    /// Which version of cgroups these are.
    pub(crate) fn version(&self) -> u32 {
        if self.is_v2 { 2 } else { 1 }
    }

    /// Whether an action with `limits` needs a cgroup. With the memory controller all do, so that
    /// kills are noticed.
    pub(crate) fn are_needed(&self, limits: &Limits) -> bool {
        self.controllers.memory
            || (limits.processes.is_some() && self.controllers.processes)
            || (limits.cpu_thousandths.is_some() && self.controllers.cpu)
    }

    /// Whether `pid` is the cgroup helper.
    pub(crate) fn is_helper(&self, pid: Pid) -> bool {
        pid == self.helper_pid
    }

    /// An idle cgroup, prepared for an action with `limits`.
    pub(crate) fn take(&mut self, limits: &Limits) -> Result<Cgroup, SetupError> {
        // Cgroups of unlimited actions pile up page cache, which a memory limit would first have to
        // evict. So limited and unlimited actions do not reuse each other's cgroups.
        let fits = |cgroup: &Cgroup| {
            let is_limited = limits.memory_bytes.is_some();
            cgroup.limits.is_none_or(|last| last.memory_bytes.is_some() == is_limited)
        };
        if let Some(index) = self.idle.iter().rposition(fits) {
            let mut used = self.idle.remove(index);
            if used.prepare(limits).is_ok() {
                return Ok(used);
            }
            // v1 refuses a limit below the memory that earlier actions have left charged.
            self.remove(used);
        }
        let mut cgroup = self.create()?;
        if let Err(error) = cgroup.prepare(limits) {
            self.put(cgroup);
            return Err(error);
        }
        Ok(cgroup)
    }

    fn create(&mut self) -> Result<Cgroup, SetupError> {
        // `CgroupParents::serve` describes the requests. The helper numbers cgroups in the same
        // order as `next_number`.
        rustix::net::send(&self.cgroup_helper, b"+", SendFlags::NOSIGNAL)
            .during(SetupStep::Cgroup)?;
        let (purposes, files) =
            receive(&self.cgroup_helper, RecvFlags::empty()).during(SetupStep::Cgroup)?;
        let number = self.next_number;
        self.next_number += 1;
        let files: Vec<_> = purposes
            .iter()
            .filter_map(|byte| CONTROL_FILES.into_iter().find(|purpose| *purpose as u8 == *byte))
            .zip(files.into_iter().map(File::from))
            .collect();
        if files.is_empty() {
            return Err(SetupError::new(SetupStep::Cgroup, io::ErrorKind::PermissionDenied.into()));
        }
        Ok(Cgroup {
            number,
            files,
            is_v2: self.is_v2,
            limits: None,
            kills_before: 0,
            ooms_before: 0,
            baseline: PeakBaseline::AfterReset(0),
        })
    }

    /// Releases a cgroup after all its processes have exited. It is kept for reuse, unless the
    /// action could change it or its old peak would hide the next action's.
    pub(crate) fn put(&mut self, cgroup: Cgroup) {
        if self.delegates
            || matches!(cgroup.baseline, PeakBaseline::NotReset(_))
                && cgroup.dying_cgroups() < MAX_DYING_CGROUPS
        {
            self.remove(cgroup);
        } else {
            self.idle.push(cgroup);
        }
    }

    fn remove(&self, cgroup: Cgroup) {
        let mut request = vec![b'-'];
        request.extend(cgroup.number.to_le_bytes());
        drop(cgroup);
        // If the cgroup helper has died, the next `create` reports the error.
        let _ = rustix::net::send(&self.cgroup_helper, &request, SendFlags::NOSIGNAL);
    }
}

impl Cgroup {
    /// Prepares the cgroup for an action: sets `limits`, resets the peak and notes the counters.
    fn prepare(&mut self, limits: &Limits) -> Result<(), SetupError> {
        if self.limits.take() != Some(*limits) {
            self.write_limits(limits)?;
        }
        self.limits = Some(*limits);
        let was_reset = self.write(ControlFile::Peak, "0").is_ok();
        let peak = self.peak().unwrap_or(0);
        self.baseline =
            if was_reset { PeakBaseline::AfterReset(peak) } else { PeakBaseline::NotReset(peak) };
        self.kills_before = self.oom_kills();
        if self.is_v2 {
            self.ooms_before = self.own_limit_ooms();
        }
        Ok(())
    }

    fn write_limits(&self, limits: &Limits) -> Result<(), SetupError> {
        let none = if self.is_v2 { "max" } else { "-1" };
        let or_none =
            |value: Option<u64>| value.map_or_else(|| none.to_owned(), |value| value.to_string());
        let memory = or_none(limits.memory_bytes);
        // Lift the memory+swap limit first: in v1 it must never be below the memory limit.
        if !self.is_v2 {
            self.write(ControlFile::Swap, "-1")?;
        }
        self.write(ControlFile::Memory, &memory)?;
        let swap = if self.is_v2 && limits.memory_bytes.is_some() { "0" } else { &memory };
        self.write(ControlFile::Swap, swap)?;
        let processes =
            limits.processes.map_or_else(|| "max".to_owned(), |count| count.to_string());
        self.write(ControlFile::Processes, &processes)?;
        // The kernel accepts no quota below 1000 microseconds.
        let quota = or_none(
            limits.cpu_thousandths.map(|share| (u64::from(share) * PERIOD_US / 1000).max(1000)),
        );
        let cpu = if self.is_v2 { format!("{quota} {PERIOD_US}") } else { quota };
        self.write(ControlFile::Cpu, &cpu)?;
        Ok(())
    }

    /// Moves this single-threaded process, and its future children, into the cgroup. The pid 0
    /// means the writer.
    pub(crate) fn enter(&self) -> Result<(), SetupError> {
        let limits = self.limits.unwrap_or_default();
        if limits.processes.is_some() {
            self.write(ControlFile::EnterProcesses, "0")?;
        }
        if limits.cpu_thousandths.is_some() {
            self.write(ControlFile::EnterCpu, "0")?;
        }
        self.write(ControlFile::Enter, "0")
    }

    /// Peak memory in bytes since [`Cgroup::prepare`], excluding earlier usage. `None` if unknown.
    pub(crate) fn peak_bytes(&self) -> Option<u64> {
        let peak = self.peak()?;
        match self.baseline {
            PeakBaseline::AfterReset(bytes) => Some(peak.saturating_sub(bytes)),
            PeakBaseline::NotReset(bytes) => (peak > bytes).then_some(peak),
        }
    }

    fn peak(&self) -> Option<u64> {
        self.read(ControlFile::Peak, "")
    }

    /// Kills all processes in the cgroup, including those being forked. Does nothing without
    /// `cgroup.kill` (v1, or Linux before 5.14).
    pub(crate) fn kill(&self) {
        let _ = self.write(ControlFile::Kill, "1");
    }

    /// Why the kernel has killed a process of the cgroup since [`Cgroup::prepare`], if it has.
    pub(crate) fn oom_kill(&self) -> Option<OomKill> {
        if self.oom_kills() == self.kills_before {
            return None;
        }
        Some(if self.reached_memory_limit() { OomKill::OwnLimit } else { OomKill::Machine })
    }

    /// Whether the action has run into its own memory limit.
    pub(crate) fn reached_memory_limit(&self) -> bool {
        if self.is_v2 {
            return self.own_limit_ooms() > self.ooms_before;
        }
        // v1 has no such counter.
        let limit = self.limits.and_then(|limits| limits.memory_bytes);
        limit.zip(self.peak()).is_some_and(|(limit, peak)| peak + LIMIT_SLACK_BYTES >= limit)
    }

    /// Processes of the cgroup that were killed for any lack of memory.
    fn oom_kills(&self) -> u64 {
        self.read(ControlFile::Events, "oom_kill ").unwrap_or(0)
    }

    /// How often the v2 cgroup ran out of memory at its own limit.
    fn own_limit_ooms(&self) -> u64 {
        self.read(ControlFile::Events, "oom ").unwrap_or(0)
    }

    /// Removed cgroups that the kernel has not freed yet.
    fn dying_cgroups(&self) -> u64 {
        self.read(ControlFile::Dying, "nr_dying_descendants ").unwrap_or(0)
    }

    /// Writes `text` to a control file. Succeeds without effect if the cgroup has no such file.
    fn write(&self, control_file: ControlFile, text: &str) -> Result<(), SetupError> {
        for (_, file) in self.files.iter().filter(|(purpose, _)| *purpose == control_file) {
            let mut file = file;
            file.write_all(text.as_bytes())
                .during(SetupStep::Cgroup)
                .map_err(|error| error.about(format_args!("{control_file:?} {text}")))?;
        }
        Ok(())
    }

    fn read(&self, control_file: ControlFile, prefix: &str) -> Option<u64> {
        let (_, file) = self.files.iter().find(|(purpose, _)| *purpose == control_file)?;
        cgroupfs::read_number(file, prefix)
    }
}

/// Receives one message and the descriptors that came with it.
pub(super) fn receive(
    socket: &OwnedFd,
    flags: RecvFlags,
) -> rustix::io::Result<(Vec<u8>, Vec<OwnedFd>)> {
    let mut bytes = [0u8; MAX_FILES];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FILES))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let flags = flags | RecvFlags::CMSG_CLOEXEC;
    let message =
        rustix::net::recvmsg(socket, &mut [IoSliceMut::new(&mut bytes)], &mut ancillary, flags)?;
    let fds = ancillary
        .drain()
        .filter_map(|message| match message {
            RecvAncillaryMessage::ScmRights(fds) => Some(fds),
            _ => None,
        })
        .flatten()
        .collect();
    Ok((bytes[..message.bytes].to_vec(), fds))
}
