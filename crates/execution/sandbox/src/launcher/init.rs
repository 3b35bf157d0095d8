//! The init process that the launcher forks for each action. It sets up the sandbox, runs the
//! command, kills leftover processes and reports the result.
//!
//! With namespaces it is pid 1 of the action's pid namespace, so the kernel kills all other
//! processes when it dies. Without namespaces it is a subreaper and kills its descendants until
//! none is left.
//!
//! The [`RootTemplate`] is the root file system that the launcher has built for all actions; each
//! init adds its own mounts to a copy. `shared.template` is `None` exactly when actions have no
//! namespaces.

use std::io::{PipeWriter, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use rustix::process::{DumpableBehavior, Signal};
use rustix::thread::CpuSet;

use super::call_watch::CallWatch;
use super::calls::PassedDescriptors;
use super::cgroups::Cgroup;
use super::command::{Command, SandboxPolicy};
use super::containers::InnerNamespaces;
use super::mount_paths::open_path;
use super::oom::KillWatch;
use super::process_tree::{ProcessTree, WaitOutcome};
use super::template::RootTemplate;
use super::top_layer::MountedLayer;
use super::{SharedState, bridge, control, mounts, network, session};
use crate::message::{ExitReport, LaunchRequest, Pipes, Report};
use crate::setup_error::{SetupError, SetupStep, StepContext};
use crate::streams::{Stdio, Streams, Truncation};
use crate::sys;
use crate::wire;
use crate::{ExecRoot, Network, OverlayEffect, Usage};

/// Host name inside of a sandbox.
const HOST_NAME: &[u8] = b"localhost";

/// The longest description of a failed step. All inits share one pipe, and only writes of up to
/// `PIPE_BUF` are atomic.
const MAX_STEP_BYTES: usize = 2048;

/// The resources that the launcher assigns to one init.
pub(crate) struct Resources {
    pub(crate) cgroup: Option<Cgroup>,
    /// The affinity mask of the command.
    pub(crate) cpus: Option<CpuSet>,
    /// A network namespace to reuse instead of creating one.
    pub(crate) network: Option<OwnedFd>,
    /// The nested user and network namespaces of a command that may run containers.
    pub(crate) inner: Option<InnerNamespaces>,
    /// The `pid_max` of the action's pid namespace.
    pub(crate) pid_max: Option<u32>,
    /// The pipes and sockets that the node has sent with the request.
    pub(crate) passed: PassedDescriptors,
}

/// Runs `launch`, reports the result and exits.
pub(crate) fn run(
    launch: LaunchRequest,
    shared: &SharedState,
    resources: Resources,
    reports: &PipeWriter,
) -> ! {
    let id = launch.id;
    let serve = if launch.is_session { serve_session } else { supervise };
    let outcome = prepare(launch, shared, resources).and_then(|it| serve(it, shared));
    let report = match outcome {
        Ok(Some(exit_report)) => Report::Ended { id, exit_report: Box::new(exit_report) },
        // The execution was cancelled. The launcher reports `Gone` when it reaps this init.
        Ok(None) => sys::exit(0),
        Err(error) => failure_report(id, &error),
    };
    send(&report, reports);
    sys::exit(0)
}

/// The report of a step that failed.
pub(crate) fn failure_report(id: u64, error: &SetupError) -> Report {
    let mut what = error.what();
    what.truncate(what.floor_char_boundary(MAX_STEP_BYTES));
    Report::Failed { id, what, code: error.code() }
}

/// Writes one report atomically.
pub(crate) fn send(report: &Report, mut reports: &PipeWriter) {
    if let Ok(frame) = wire::to_frame(report) {
        // Fails only if the node is gone.
        let _ = reports.write_all(&frame);
    }
}

struct PreparedSandbox {
    command: Command,
    /// Lets the node suspend and measure a long-running command, such as a persistent worker.
    control: Option<UnixStream>,
    streams: Streams,
    network: Option<OwnedFd>,
    /// The connection to `slirp4netns`, which gives the action outbound network access.
    bridge: Option<bridge::Connection>,
    /// The FUSE layer above the inputs, through which the node records reads and serves lazy
    /// inputs.
    top_layer: Option<MountedLayer>,
    call_watch: Option<CallWatch>,
    /// Whether `call_watch` should look at the exec root's overlay.
    watches_overlay: bool,
    timeout: Option<Duration>,
    /// The time between SIGTERM and SIGKILL after a timeout.
    grace: Duration,
}

/// Sets up everything that the command needs, but does not start it.
fn prepare(
    launch: LaunchRequest,
    shared: &SharedState,
    resources: Resources,
) -> Result<PreparedSandbox, SetupError> {
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)
        .during(SetupStep::ChangeIdentity)?;
    // Without a pid namespace, the init must live to kill its descendants.
    let death_signal = if shared.template.is_some() { Signal::KILL } else { Signal::TERM };
    rustix::process::set_parent_process_death_signal(Some(death_signal))
        .during(SetupStep::DeathSignal)?;
    shared.check_launcher_alive()?;
    rustix::process::setsid().during(SetupStep::Spawn)?;
    let split = |Pipes { stdin, stdout, control }| ((stdin, stdout), control);
    let Resources { network, inner, pid_max, mut passed, .. } = resources;
    let (pipes, socket) = passed.pipes.take().map(split).unzip();
    let socket = socket.or(passed.session_socket.take());
    let (mut streams, stdio) = open_streams(&launch, shared.template.as_ref(), pipes)?;
    streams.mask(&launch.secrets);
    let watched_upper = open_watched_upper(&launch, shared.template.as_ref())?;
    let Isolation { folder, filter, network, bridge, top_layer, has_sys } = match &shared.template {
        Some(template) => {
            isolate(&launch, template, shared, network, inner.as_ref(), pid_max, passed)?
        }
        None => adopt_orphans(&launch)?,
    };
    let watches_overlay = watched_upper.is_some();
    // A container runtime may need the one listener that a process can have.
    let is_watched = watches_overlay || inner.is_none();
    let call_watch = is_watched.then(|| CallWatch::start(&launch, watched_upper).ok()).flatten();
    let folder = folder.join(&launch.working_directory);
    let is_limited =
        launch.limits.memory_bytes.is_some() || launch.limits.cpu_thousandths.is_some();
    let policy = SandboxPolicy {
        limits: launch.limits,
        user: launch.user,
        controllers: shared.controllers,
        cgroup: resources.cgroup,
        // Runtimes read their limits in `/sys/fs/cgroup`. A command that runs containers gets a
        // writable mount there instead.
        cgroup_mount: (is_limited && has_sys && inner.is_none())
            .then(|| shared.cgroup_mount.clone()),
        cpus: resources.cpus,
        inner,
        filter,
    };
    // `launch.trial` is a self-test of the sandbox, which runs instead of a program.
    let command = Command::new(
        launch.trial,
        launch.arguments,
        launch.environment,
        folder,
        stdio,
        policy.into(),
    )?;
    // A control call signals every process that it can see, so it needs a pid namespace.
    let control = socket.filter(|_| shared.template.is_some()).map(UnixStream::from);
    Ok(PreparedSandbox {
        command,
        control,
        streams,
        network,
        bridge,
        top_layer,
        call_watch,
        watches_overlay,
        timeout: launch.timeout,
        grace: launch.grace,
    })
}

/// Opens the files that receive the command's output. They are in the node's folders, so this must
/// precede [`isolate`], which unmounts those.
fn open_streams(
    launch: &LaunchRequest,
    template: Option<&RootTemplate>,
    stdin_and_stdout: Option<(OwnedFd, OwnedFd)>,
) -> Result<(Streams, Stdio), SetupError> {
    let locate = |path: &PathBuf| {
        template.map_or_else(|| Ok(path.clone()), |template| template.locate(path))
    };
    let stderr = locate(&launch.stderr)?;
    match stdin_and_stdout {
        Some((stdin, stdout)) => {
            Ok(Streams::open_with_pipes(stdin, stdout, &stderr, launch.limits.stream_bytes)?)
        }
        None => Ok(Streams::open(&locate(&launch.stdout)?, &stderr, launch.limits.stream_bytes)?),
    }
}

/// Opens the upper layer of an exec root that needs an overlay watch, also before [`isolate`].
fn open_watched_upper(
    launch: &LaunchRequest,
    template: Option<&RootTemplate>,
) -> Result<Option<OwnedFd>, SetupError> {
    let is_watched = launch.watches_links_and_renames || launch.has_top_layer;
    match (&launch.root, template) {
        (ExecRoot::Overlay { upper, .. }, Some(template)) if is_watched => {
            open_path(&template.locate(upper)?, SetupStep::MountOverlay).map(Some)
        }
        _ => Ok(None),
    }
}

/// The settings of a command that depend on whether it has namespaces.
#[derive(Default)]
struct Isolation {
    /// The exec root, as the command sees it.
    folder: PathBuf,
    /// The seccomp filter.
    filter: Option<Vec<libc::sock_filter>>,
    network: Option<OwnedFd>,
    bridge: Option<bridge::Connection>,
    top_layer: Option<MountedLayer>,
    /// False if the sandbox has not mounted `/sys`, because the action's own root lacks that folder
    /// or has inputs or outputs in it.
    has_sys: bool,
}

/// Takes the place of [`isolate`] where actions have no namespaces.
fn adopt_orphans(launch: &LaunchRequest) -> Result<Isolation, SetupError> {
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))
        .during(SetupStep::ChildSubreaper)?;
    let ExecRoot::Plain(folder) = &launch.root else {
        return Err(SetupError::new(
            SetupStep::MountOverlay,
            std::io::ErrorKind::Unsupported.into(),
        ));
    };
    Ok(Isolation { folder: folder.clone(), ..Isolation::default() })
}

/// Moves this init into its own mount, IPC, UTS and network namespaces, and mounts the action's
/// files.
fn isolate(
    launch: &LaunchRequest,
    template: &RootTemplate,
    shared: &SharedState,
    network: Option<OwnedFd>,
    inner: Option<&InnerNamespaces>,
    pid_max: Option<u32>,
    PassedDescriptors { layer_socket, bridge_socket, port_socket, .. }: PassedDescriptors,
) -> Result<Isolation, SetupError> {
    sys::unshare(
        libc::CLONE_NEWNS | libc::CLONE_NEWIPC | libc::CLONE_NEWUTS,
        SetupStep::Namespaces,
    )?;
    let network = match launch.network {
        // A container engine changes its network, so that namespace is not kept for reuse.
        Network::Loopback if inner.is_some() => {
            network::enter_new(inner).map(|_not_pooled| None)?
        }
        Network::Loopback => Some(shared.networks.enter(network)?),
        Network::Bridge | Network::Internet | Network::Withheld | Network::Host => None,
    };
    let connect = |socket| bridge::Connection::enter(inner, socket);
    let bridge = bridge_socket.map(connect).transpose()?;
    if let Some((port, node)) = launch.loopback_port.zip(port_socket) {
        network::send_listener(port, &node)?;
    }
    rustix::system::sethostname(HOST_NAME).during(SetupStep::HostName)?;
    let top_layer = layer_socket.map(|socket| template.mount_top_layer(&socket)).transpose()?;
    let has_sys = mounts::add(launch, template, shared.shared_memory_bytes, pid_max)?;
    let filter = Some(shared.filter.clone());
    let folder = launch.mount_point.clone();
    Ok(Isolation { folder, filter, network, bridge, top_layer, has_sys })
}

/// Runs the command until it exits or times out, then kills all remaining processes. Returns `None`
/// if the execution was cancelled.
fn supervise(
    prepared: PreparedSandbox,
    shared: &SharedState,
) -> Result<Option<ExitReport>, SetupError> {
    let has_pid_namespace = shared.template.is_some();
    let mut streams = prepared.streams;
    let signals = sys::signal_descriptor()?;
    let mut kills = KillWatch::start(shared.node_oom_kills.as_ref(), has_pid_namespace);
    let started = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let start = Instant::now();
    let main = prepared.command.spawn()?;
    let unwatched = prepared.watches_overlay.then_some(OverlayEffect::Unknown);
    let call_watch = prepared.call_watch;
    let mut tree = ProcessTree { has_pid_namespace, main, main_status: None, signals, call_watch };
    let deadline = prepared.timeout.and_then(|timeout| start.checked_add(timeout));
    let cgroup = prepared.command.cgroup();
    let mut outcome =
        wait_for_end(&mut tree, &mut streams, prepared.control, &mut kills, cgroup, deadline);
    // The kill may have ended the command, whose other processes are still there.
    kills.look();
    let timed_out = outcome == WaitOutcome::TimedOut;
    if timed_out {
        outcome = terminate_gracefully(&mut tree, &mut streams, prepared.grace);
    }
    let wall = start.elapsed();
    if !has_pid_namespace && let Some(cgroup) = cgroup {
        // Kill the cgroup atomically: a fork bomb can outrun a walk of the process tree.
        cgroup.kill();
    }
    tree.kill();
    streams.finish();
    if outcome == WaitOutcome::Cancelled {
        return Ok(None);
    }
    if let Some(network) = &prepared.network {
        shared.networks.release(network);
    }
    let mut exit_report = ExitReport {
        wait_status: tree.main_status.unwrap_or(Signal::KILL.as_raw()),
        timed_out,
        oom_kill: kills.oom_kill(cgroup),
        overlay_effect: tree.call_watch.map_or(unwatched, CallWatch::finish),
        top_layer_error: prepared.top_layer.as_ref().and_then(MountedLayer::error),
        has_lost_bridge: prepared.bridge.as_ref().is_some_and(bridge::Connection::is_lost),
        started,
        usage: resource_usage(wall, cgroup.and_then(Cgroup::peak_bytes).or(kills.most_bytes)),
        stream_error: None,
    };
    match streams.truncation() {
        Some(Truncation::TooLarge) => exit_report.wait_status = Signal::XFSZ.as_raw(),
        Some(Truncation::Failed(errno)) => exit_report.stream_error = Some(errno),
        None => {}
    }
    Ok(Some(exit_report))
}

/// Waits until the command ends, is cancelled or reaches `deadline`. Meanwhile it answers the
/// node's calls on `control`, and looks for processes that the kernel has killed.
fn wait_for_end(
    tree: &mut ProcessTree,
    streams: &mut Streams,
    mut control: Option<UnixStream>,
    kills: &mut KillWatch,
    cgroup: Option<&Cgroup>,
    deadline: Option<Instant>,
) -> WaitOutcome {
    loop {
        let socket = control.as_ref().map(AsFd::as_fd);
        let until = deadline.into_iter().chain(kills.look()).min();
        match tree.wait(streams, socket, until, ProcessTree::is_decided) {
            WaitOutcome::TimedOut if until != deadline => {}
            WaitOutcome::ControlCall => {
                // Answers the call, and drops the socket if the node has closed it.
                control.take_if(|socket| {
                    let has_lost_process = || kills.oom_kill(cgroup).is_some();
                    !control::read_call(socket)
                        .is_some_and(|call| control::answer(socket, &call, has_lost_process))
                });
            }
            outcome => return outcome,
        }
    }
}

/// Runs the commands of a session until the node ends it. The kernel then kills all processes.
fn serve_session(
    PreparedSandbox { command, control, bridge, call_watch, .. }: PreparedSandbox,
    shared: &SharedState,
) -> Result<Option<ExitReport>, SetupError> {
    let Some(socket) = control else { return Ok(None) };
    let kills = KillWatch::start(shared.node_oom_kills.as_ref(), /* has_pid_namespace */ true);
    let has_lost_process = |command: &Command| {
        kills.oom_kill(command.cgroup()).is_some()
            || bridge.as_ref().is_some_and(bridge::Connection::is_lost)
    };
    session::serve(command, socket, call_watch, has_lost_process).map(|()| None)
}

/// Sends SIGTERM to all processes, and waits up to `grace` for the last of them to exit.
fn terminate_gracefully(
    tree: &mut ProcessTree,
    streams: &mut Streams,
    grace: Duration,
) -> WaitOutcome {
    tree.signal(Signal::TERM);
    // A stopped process handles SIGTERM only after it is continued.
    tree.signal(Signal::CONT);
    let ends_early = |_: &ProcessTree| false;
    tree.wait(streams, /* control */ None, Instant::now().checked_add(grace), ends_early)
}

/// The resource usage of all reaped processes.
fn resource_usage(wall: Duration, peak_memory_bytes: Option<u64>) -> Usage {
    let usage = sys::children_usage();
    let time = |time: libc::timeval| {
        Duration::from_secs(non_negative(time.tv_sec))
            + Duration::from_micros(non_negative(time.tv_usec))
    };
    Usage {
        wall,
        user: time(usage.ru_utime),
        system: time(usage.ru_stime),
        // The kernel counts in KiB.
        max_rss_bytes: non_negative(usage.ru_maxrss) * 1024,
        peak_memory_bytes,
        // The kernel counts in units of 512 bytes.
        read_bytes: non_negative(usage.ru_inblock) * 512,
        written_bytes: non_negative(usage.ru_oublock) * 512,
        minor_faults: non_negative(usage.ru_minflt),
        major_faults: non_negative(usage.ru_majflt),
        voluntary_switches: non_negative(usage.ru_nvcsw),
        involuntary_switches: non_negative(usage.ru_nivcsw),
    }
}

fn non_negative(value: i64) -> u64 {
    u64::try_from(value).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::OomKill;

    #[test]
    fn the_longest_reports_fit_one_atomic_pipe_write() {
        let exit_report = ExitReport {
            wait_status: i32::MIN,
            timed_out: true,
            oom_kill: Some(OomKill::Unattributed),
            stream_error: Some(i32::MIN),
            has_lost_bridge: true,
            overlay_effect: Some(OverlayEffect::WideInodes),
            top_layer_error: Some(i32::MIN),
            started: Duration::MAX,
            usage: Usage {
                wall: Duration::MAX,
                user: Duration::MAX,
                system: Duration::MAX,
                max_rss_bytes: u64::MAX,
                peak_memory_bytes: Some(u64::MAX),
                read_bytes: u64::MAX,
                written_bytes: u64::MAX,
                minor_faults: u64::MAX,
                major_faults: u64::MAX,
                voluntary_switches: u64::MAX,
                involuntary_switches: u64::MAX,
            },
        };
        let ended = Report::Ended { id: u64::MAX, exit_report: Box::new(exit_report) };
        let error = SetupError::last(SetupStep::OpenOutput).about("é".repeat(libc::PIPE_BUF));
        for report in [ended, failure_report(u64::MAX, &error)] {
            assert!(wire::to_frame(&report).unwrap().len() <= libc::PIPE_BUF, "{report:?}");
        }
    }
}
