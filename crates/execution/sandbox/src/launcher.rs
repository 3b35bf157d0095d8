//! The launcher: a small process that forks the processes of all actions.
//!
//! The node re-executes its own binary at startup and sends every action to that child. The cost of
//! a fork therefore does not grow with the node's memory, and no action inherits a descriptor
//! through which the node is writing an executable ("text file busy").
//!
//! The launcher is single-threaded and tracks actions by id. When the node exits, it kills all
//! actions and exits too. Its stdin is a socket that carries [`Call`]s. Its stdout is a pipe for
//! [`Report`]s, shared with every init.
//!
//! `template`, `hiding` and `identity` set up the state that all actions share, and `mount_points`
//! creates mount points for exec roots. `init` is the first process of each action. It uses
//! `mounts`, `image`, `top_layer`, `devices`, `network` and `seccomp` for isolation, `command` to
//! start the program, `streams` for output and `process_tree` for termination. For a spawned
//! command, `control` answers the node.

mod affinity;
mod bridge;
mod call_watch;
mod calls;
mod cgroup_helper;
mod cgroup_mount;
mod cgroupfs;
mod cgroups;
mod command;
mod containers;
mod control;
mod delegation;
mod devices;
mod extra_mounts;
mod hiding;
mod identity;
mod image;
mod inherited;
mod init;
mod mount_paths;
mod mount_points;
mod mounts;
mod netlink;
mod network;
mod oom;
mod open_folders;
mod overlay_watch;
mod pid_limit;
mod process_tree;
mod remount;
mod seccomp;
mod session;
mod survivors;
mod syscalls;
mod template;
mod top_layer;

pub use cgroup_helper::undelegated_service;
pub(crate) use identity::ACTION_HOST_IDS;
pub use oom::oom_group_file;
pub(crate) use remount::mount_points;

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io::PipeWriter;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions};

use crate::message::{Call, Features, LaunchRequest, Report, Settings};
use crate::setup_error::{SetupError, SetupStep, StepContext};
use crate::sys::{self, Forked};
use crate::wire;
use affinity::Affinity;
use calls::CallReader;
use cgroup_mount::CgroupMount;
use cgroups::{Cgroup, CgroupPool, Controllers};
use containers::InnerNamespaces;
use mount_points::MountPoints;
use network::NetworkPool;
use oom::NodeOomKillCounter;
use pid_limit::PidLimit;
use template::RootTemplate;

/// The hidden first argument with which a binary becomes a launcher.
pub(crate) const ARGUMENT: &str = "buildbuildbuild-launcher";

/// The id in reports about the launcher itself. Request ids start at 1.
const LAUNCHER_ID: u64 = 0;

/// Bytes that are read from the node at a time.
const READ_BYTES: usize = 64 << 10;

/// After a change of the host's tools, running actions and runners see each further change within
/// this time.
const REFRESH_TOOLS_EVERY: Timespec = Timespec { tv_sec: 0, tv_nsec: 250_000_000 };

/// Turns this process into a launcher if it was started as one, and then does not return.
///
/// To be called first thing in `main`, before any thread exists. [`crate::start`] executes the own
/// binary with a hidden argument, which is why every binary that starts a sandbox this way has to
/// call it.
pub fn main_if_launcher() {
    if std::env::args_os().nth(1).is_some_and(|argument| argument == OsStr::new(ARGUMENT)) {
        main();
    }
}

/// Runs the launcher regardless of the arguments, for a dedicated launcher binary.
pub fn main() -> ! {
    let code =
        match (rustix::io::dup(rustix::stdio::stdin()), rustix::io::dup(rustix::stdio::stdout())) {
            (Ok(calls), Ok(reports)) => serve(calls, reports),
            _ => 1,
        };
    sys::exit(code)
}

/// The launcher state that every init inherits.
pub(crate) struct SharedState {
    /// The shared root file system. `None` without namespaces.
    pub(crate) template: Option<RootTemplate>,
    pub(crate) shared_memory_bytes: u64,
    pub(crate) networks: NetworkPool,
    pub(crate) controllers: Controllers,
    /// Detects out-of-memory kills if actions have no memory cgroups.
    node_oom_kills: Option<NodeOomKillCounter>,
    /// Shows an action the limits of its own cgroup.
    cgroup_mount: CgroupMount,
    /// The system call filter.
    filter: Vec<libc::sock_filter>,
    /// Present if a per-namespace `pid_max` can limit processes.
    pid_limit: Option<PidLimit>,
    /// A pipe that closes when the launcher dies. An init that is just starting would miss the
    /// parent-death signal.
    liveness_pipe: OwnedFd,
    /// The write end of `liveness_pipe`. Each init closes its copy, so that only the launcher holds
    /// it.
    liveness_writer: Option<OwnedFd>,
}

impl SharedState {
    fn new(settings: &Settings, controllers: Controllers) -> Result<Self, SetupError> {
        if settings.containers && !(controllers.memory && controllers.processes) {
            return Err(containers::unsupported(
                "writable cgroups that limit memory and processes, and a cgroup v2 hierarchy",
            ));
        }
        // Must run while the host's /proc is visible.
        let pid_limit = PidLimit::find().filter(|_| settings.namespaces && !settings.containers);
        let node_oom_kills = if controllers.memory { None } else { NodeOomKillCounter::open() };
        let proc_cgroup = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let cgroup_mount = CgroupMount::of(&proc_cgroup);
        // Showing all actions the node's memory limit puts the launcher into a cgroup namespace.
        // From there, v2 may refuse to move a command to a cgroup beside the node's, so the limit
        // is shown only if no command is moved.
        let moves_commands_in_v2 =
            cgroup_mount == CgroupMount::V2 && controllers != Controllers::default();
        let shares_node_memory_limit =
            !controllers.memory && !moves_commands_in_v2 && oom::has_memory_limit();
        let template = if settings.namespaces {
            let template = RootTemplate::enter(settings)?;
            if shares_node_memory_limit {
                // All actions stay in the node's memory cgroup. If the mount fails, they run as on
                // a machine without limits.
                let _ = cgroup_mount.mount();
            }
            Some(template)
        } else {
            // Adopt the orphans of an init that is killed.
            rustix::process::set_child_subreaper(Some(rustix::process::getpid()))
                .during(SetupStep::ChildSubreaper)?;
            None
        };
        let (liveness_pipe, liveness_writer) =
            rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)
                .during(SetupStep::DeathSignal)?;
        Ok(SharedState {
            template,
            shared_memory_bytes: settings.shared_memory_bytes,
            networks: NetworkPool::new()?,
            controllers,
            node_oom_kills,
            cgroup_mount,
            filter: seccomp::filter(syscalls::Profile::of(settings)),
            pid_limit,
            liveness_pipe,
            liveness_writer: Some(liveness_writer),
        })
    }

    /// The startup report for the node.
    fn features(&self, cgroup_version: Option<u32>) -> Features {
        let Controllers { memory, processes, cpu } = self.controllers;
        let own = rustix::process::geteuid().as_raw();
        let (notes, user, input_owner) = match &self.template {
            Some(template) => (template.notes.clone(), template.host_user, template.input_owner),
            None => (Vec::new(), own, None),
        };
        Features { notes, memory, processes, cpu, cgroup_version, user, input_owner }
    }

    /// Fails if the launcher died before this init set its parent-death signal.
    pub(crate) fn check_launcher_alive(&self) -> Result<(), SetupError> {
        let mut events = [PollFd::new(&self.liveness_pipe, PollFlags::IN)];
        match rustix::event::poll(&mut events, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })) {
            Ok(0) => Ok(()),
            _ => {
                Err(SetupError::new(SetupStep::DeathSignal, std::io::ErrorKind::BrokenPipe.into()))
            }
        }
    }
}

fn serve(calls: OwnedFd, reports: OwnedFd) -> i32 {
    let reports = PipeWriter::from(reports);
    let outcome = inherited::detach().and_then(|()| {
        inherited::raise_open_files();
        // Commands inherit the umask, which also sets the modes of the shared root and of cgroups.
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
        let mut calls = UnixStream::from(calls);
        let body = wire::read_body(&mut calls).during(SetupStep::ReadSocket)?;
        let settings = match body.map(|body| wire::from_body::<Call>(&body)) {
            Some(Ok(Call::Configure(settings))) => *settings,
            _ => {
                return Err(SetupError::new(
                    SetupStep::ConfigurationMissing,
                    std::io::ErrorKind::InvalidData.into(),
                ));
            }
        };
        if settings.containers {
            inherited::raise_oom_score_revocably().during(SetupStep::Containers)?;
        } else {
            inherited::raise_oom_score();
        }
        let cgroups = CgroupPool::start(settings.containers);
        let controllers = cgroups.as_ref().map(|cgroups| cgroups.controllers).unwrap_or_default();
        let shared = SharedState::new(&settings, controllers)?;
        if let Some(template) = &shared.template {
            template.send_overlays(&settings.tool_folders, &calls)?;
        }
        let calls = CallReader::new(calls);
        let signals = sys::signal_descriptor()?;
        let features = shared.features(cgroups.as_ref().map(CgroupPool::version));
        init::send(&Report::Ready(features), &reports);
        let launcher = Launcher {
            calls,
            reports: &reports,
            signals,
            shared,
            cgroups,
            mount_points: MountPoints::default(),
            running: HashMap::new(),
            has_outdated_tools: false,
        };
        launcher.run()
    });
    match outcome {
        Ok(()) => 0,
        Err(error) => {
            let report = match (init::failure_report(LAUNCHER_ID, &error), error.step()) {
                (
                    Report::Failed { what, code, .. },
                    step @ (SetupStep::Show | SetupStep::ShowDevice | SetupStep::Hide),
                ) => Report::BadPath { is_required: step != SetupStep::Hide, what, code },
                (report, _) => report,
            };
            init::send(&report, &reports);
            1
        }
    }
}

/// The id of a running action and the resources that it occupies.
struct RunningAction {
    id: u64,
    cgroup: Option<Cgroup>,
    affinity: Option<Affinity>,
    /// The mount point of its exec root.
    mount_point: PathBuf,
}

struct Launcher<'a> {
    calls: CallReader,
    reports: &'a PipeWriter,
    signals: OwnedFd,
    shared: SharedState,
    cgroups: Option<CgroupPool>,
    mount_points: MountPoints,
    /// Running actions by the pid of their init.
    running: HashMap<Pid, RunningAction>,
    /// Whether the node has sent [`Call::ToolsChanged`]. It reports no further change.
    has_outdated_tools: bool,
}

impl Launcher<'_> {
    fn run(mut self) -> Result<(), SetupError> {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let (has_calls, has_signals) = {
                let mut events = [
                    PollFd::new(&self.calls, PollFlags::IN),
                    PollFd::new(&self.signals, PollFlags::IN),
                ];
                let timeout = self.has_outdated_tools.then_some(&REFRESH_TOOLS_EVERY);
                match rustix::event::poll(&mut events, timeout) {
                    Err(Errno::INTR) => continue,
                    polled => polled.during(SetupStep::Poll)?,
                };
                (!events[0].revents().is_empty(), !events[1].revents().is_empty())
            };
            if has_signals {
                // Discard the pending signals: `reap` finds the exited inits itself.
                while rustix::io::read(self.signals.as_fd(), &mut buffer[..])
                    .is_ok_and(|read| read > 0)
                {}
                self.reap();
            }
            if has_calls {
                if !self.calls.receive(&mut buffer) {
                    break;
                }
                while let Some(call) = self.calls.next_call()? {
                    self.handle_call(call);
                }
            }
            if self.has_outdated_tools
                && let Some(template) = &self.shared.template
            {
                template.refresh_overlays();
            }
        }
        self.shut_down();
        Ok(())
    }

    fn handle_call(&mut self, call: Call) {
        match call {
            Call::Configure(_) => {}
            Call::ToolsChanged => self.has_outdated_tools = true,
            Call::Run(launch) => {
                let id = launch.id;
                if let Err(error) = self.launch(*launch) {
                    self.report_launch_failure(id, &error);
                }
            }
            Call::Cancel(id) => {
                // A pid namespace ends with its init. Without one, the init must live to kill its
                // descendants.
                let signal =
                    if self.shared.template.is_some() { Signal::KILL } else { Signal::TERM };
                for (pid, _) in self.running.iter().filter(|(_, running)| running.id == id) {
                    let _ = rustix::process::kill_process(*pid, signal);
                }
            }
        }
    }

    fn launch(&mut self, mut launch: LaunchRequest) -> Result<(), SetupError> {
        let id = launch.id;
        let passed = self.calls.take_descriptors(&launch)?;
        let pid_max = (launch.limits.processes.zip(self.shared.pid_limit))
            .and_then(|(processes, pid_limit)| pid_limit.pid_max_for(processes));
        if pid_max.is_some() {
            // `pid_max` enforces the limit, so neither a cgroup nor `RLIMIT_NPROC` has to.
            launch.limits.processes = None;
        }
        let namespaces = match &self.shared.template {
            None => 0,
            // An image replaces the shared root, so it needs no mount point there.
            Some(_) if launch.image.is_some() => libc::CLONE_NEWPID,
            Some(template) => {
                let in_use = self.running.values().map(|running| running.mount_point.as_path());
                self.mount_points.make(template, &launch.mount_point, in_use)?;
                libc::CLONE_NEWPID
            }
        };
        let has_containers = self.shared.template.as_ref().is_some_and(|it| it.has_containers);
        let inner = has_containers.then(InnerNamespaces::create).transpose()?;
        let cgroup = self.take_cgroup(&launch)?;
        let pinned = self.running.values().filter_map(|running| running.affinity.as_ref());
        let affinity =
            launch.limits.cpu_thousandths.and_then(|share| Affinity::choose(share, pinned));
        self.shared.networks.collect();
        let has_own_network =
            self.shared.template.is_some() && launch.network == crate::Network::Loopback;
        let network = if has_own_network { self.shared.networks.take() } else { None };
        match sys::fork(namespaces) {
            Ok(Forked::Child) => {
                self.shared.liveness_writer = None;
                self.calls.close_descriptors();
                let cpus = affinity.as_ref().map(Affinity::mask);
                init::run(
                    launch,
                    &self.shared,
                    init::Resources { cgroup, cpus, network, inner, pid_max, passed },
                    self.reports,
                )
            }
            Ok(Forked::Parent(pid)) => {
                let mount_point = launch.mount_point;
                self.running.insert(pid, RunningAction { id, cgroup, affinity, mount_point });
                Ok(())
            }
            Err(error) => {
                if let (Some(cgroups), Some(cgroup)) = (&mut self.cgroups, cgroup) {
                    cgroups.put(cgroup);
                }
                Err(error)
            }
        }
    }

    fn take_cgroup(&mut self, launch: &LaunchRequest) -> Result<Option<Cgroup>, SetupError> {
        let cgroups = self.cgroups.as_mut().filter(|cgroups| cgroups.are_needed(&launch.limits));
        cgroups.map(|cgroups| cgroups.take(&launch.limits)).transpose()
    }

    fn report_launch_failure(&self, id: u64, error: &SetupError) {
        init::send(&init::failure_report(id, error), self.reports);
        init::send(&Report::Gone(id), self.reports);
    }

    /// Reaps exited inits, reports them and releases their cgroups.
    fn reap(&mut self) {
        let mut gone = Vec::new();
        while let Ok(Some((pid, _))) = rustix::process::wait(WaitOptions::NOHANG) {
            gone.extend(self.running.remove(&pid));
        }
        if self.shared.template.is_none() {
            gone.iter().filter_map(|running| running.cgroup.as_ref()).for_each(Cgroup::kill);
            self.kill_orphans();
        }
        for RunningAction { id, cgroup, .. } in gone {
            init::send(&Report::Gone(id), self.reports);
            if let (Some(cgroups), Some(cgroup)) = (&mut self.cgroups, cgroup) {
                cgroups.put(cgroup);
            }
        }
    }

    /// Kills processes whose init has died. Without namespaces, an action can kill its own init.
    fn kill_orphans(&self) {
        for pid in process_tree::children(rustix::process::getpid()) {
            let is_known = self.running.contains_key(&pid)
                || self.cgroups.as_ref().is_some_and(|cgroups| cgroups.is_helper(pid));
            if !is_known {
                process_tree::signal_descendants(pid, Signal::KILL);
                let _ = rustix::process::kill_process(pid, Signal::KILL);
            }
        }
    }

    /// Ends all actions, since the node is gone.
    fn shut_down(&mut self) {
        let signal = if self.shared.template.is_some() { Signal::KILL } else { Signal::TERM };
        for pid in self.running.keys() {
            let _ = rustix::process::kill_process(*pid, signal);
        }
        let has_others = |launcher: &Self| {
            !launcher.running.is_empty()
                || process_tree::children(rustix::process::getpid()).into_iter().any(|pid| {
                    !launcher.cgroups.as_ref().is_some_and(|cgroups| cgroups.is_helper(pid))
                })
        };
        while has_others(self) {
            match rustix::process::wait(WaitOptions::empty()) {
                Ok(Some((pid, _))) => self.running.remove(&pid),
                _ => break,
            };
            if self.shared.template.is_none() {
                self.kill_orphans();
            }
        }
        // Closing its socket stops the cgroup helper. This comes last, so that all cgroups are
        // empty and removable.
        self.cgroups = None;
        while rustix::process::wait(WaitOptions::empty()).is_ok() {}
    }
}
