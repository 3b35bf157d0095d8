//! The init process that the launcher forks for each action. It sets up the sandbox, runs the
//! command, kills leftover processes and reports the result.
//!
//! With namespaces it is pid 1 of the action's pid namespace, so the kernel kills all other
//! processes when it dies. Without namespaces it is a subreaper and kills its descendants until
//! none is left.
//!
//! An *order* is the call to run one command. The *template* is the root file system that all actions share, and exists
//! only with namespaces.

use std::io::{PipeWriter, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use rustix::process::{DumpableBehavior, Signal};
use rustix::thread::CpuSet;

use super::calls::Passed;
use super::command::{Command, SandboxPolicy};
use super::containers::InnerNamespaces;
use super::control::Control;
use super::groups::Group;
use super::oom::SharedKillCounter;
use super::process_tree::{ProcessTree, WaitOutcome};
use super::template::Template;
use super::top_layer::MountedLayer;
use super::{SharedState, bridge, linked_root, mounts, network};
use crate::fault::{During, Fault, Step};
use crate::message::{Ending, OomKill, Order, Pipes, Report};
use crate::streams::{Stdio, Streams, Truncation};
use crate::sys;
use crate::wire;
use crate::{ExecRoot, Network};

/// Host name inside of a sandbox.
const HOST_NAME: &[u8] = b"localhost";

/// The longest description of a failed step. All inits share one pipe, and only writes of up to `PIPE_BUF` are atomic.
const MAX_STEP_BYTES: usize = 2048;

/// The resources that the launcher assigns to one init.
pub(crate) struct Resources {
    pub(crate) group: Option<Group>,
    /// The affinity mask of the command.
    pub(crate) cpus: Option<CpuSet>,
    /// A network namespace to reuse instead of creating one.
    pub(crate) network: Option<OwnedFd>,
    /// Set if the command can run containers.
    pub(crate) inner: Option<InnerNamespaces>,
    /// The `pid_max` of the action's pid namespace.
    pub(crate) pid_max: Option<u32>,
    pub(crate) passed: Passed,
}

/// Runs `order`, reports the result and exits.
pub(crate) fn run(
    order: Order,
    shared: &SharedState,
    resources: Resources,
    reports: &PipeWriter,
) -> ! {
    let id = order.id;
    let report = match prepare(order, shared, resources) {
        Ok(prepared) => match supervise(prepared, shared) {
            Ok(Some(ending)) => Report::Ended { id, ending: Box::new(ending) },
            // The run was cancelled. The launcher reports `Gone` when it reaps this init.
            Ok(None) => sys::exit(0),
            Err(fault) => failed(id, &fault),
        },
        Err(fault) => failed(id, &fault),
    };
    send(&report, reports);
    sys::exit(0)
}

/// The report of a step that failed.
pub(crate) fn failed(id: u64, fault: &Fault) -> Report {
    let mut what = fault.what();
    what.truncate(what.floor_char_boundary(MAX_STEP_BYTES));
    Report::Failed { id, what, code: fault.code() }
}

/// Writes one report atomically.
pub(crate) fn send(report: &Report, mut reports: &PipeWriter) {
    if let Ok(frame) = wire::to_frame(report) {
        // Fails only if the node is gone.
        let _ = reports.write_all(&frame);
    }
}

struct Prepared {
    command: Command,
    control: Option<Control>,
    streams: Streams,
    network: Option<OwnedFd>,
    bridge: Option<bridge::Connection>,
    top_layer: Option<MountedLayer>,
    timeout: Option<Duration>,
    grace: Duration,
}

fn prepare(order: Order, shared: &SharedState, resources: Resources) -> Result<Prepared, Fault> {
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)
        .during(Step::ChangeIdentity)?;
    // Without a pid namespace, the init must live to kill its descendants.
    let death = if shared.template.is_some() { Signal::KILL } else { Signal::TERM };
    rustix::process::set_parent_process_death_signal(Some(death)).during(Step::DeathSignal)?;
    shared.check_launcher()?;
    rustix::process::setsid().during(Step::Spawn)?;
    let split = |Pipes { stdin, stdout, control }| ((stdin, stdout), control);
    let Resources { network, inner, pid_max, mut passed, .. } = resources;
    let (pipes, socket) = passed.pipes.take().map(split).unzip();
    let (mut streams, stdio) = open_streams(&order, shared.template.as_ref(), pipes)?;
    streams.mask(&order.secrets);
    let Isolated { folder, filter, network, bridge, top_layer, has_sys } = match &shared.template {
        Some(template) => {
            isolate(&order, template, shared, network, inner.as_ref(), pid_max, passed)?
        }
        None => {
            rustix::process::set_child_subreaper(Some(rustix::process::getpid()))
                .during(Step::ChildSubreaper)?;
            let ExecRoot::Plain(folder) = &order.root else {
                return Err(Fault::new(Step::MountOverlay, std::io::ErrorKind::Unsupported.into()));
            };
            Isolated { folder: folder.clone(), ..Isolated::default() }
        }
    };
    let folder = folder.join(&order.working_directory);
    let is_limited = order.limits.memory_bytes.is_some() || order.limits.cpu_thousandths.is_some();
    let policy = SandboxPolicy {
        limits: order.limits,
        user: order.user,
        controllers: shared.controllers,
        group: resources.group,
        group_view: (is_limited && has_sys && inner.is_none()).then(|| shared.group_view.clone()),
        cpus: resources.cpus,
        inner,
        filter,
    };
    let command =
        Command::new(order.trial, order.arguments, order.environment, folder, stdio, policy)?;
    // Its signals reach all processes, so it needs a pid namespace.
    let socket = socket.filter(|_| shared.template.is_some());
    let control = socket.map(|socket| Control { socket: socket.into() });
    let Order { timeout, grace, .. } = order;
    Ok(Prepared { command, control, streams, network, bridge, top_layer, timeout, grace })
}

/// Must be called while the node's folders are still mounted.
fn open_streams(
    order: &Order,
    template: Option<&Template>,
    stdin_and_stdout: Option<(OwnedFd, OwnedFd)>,
) -> Result<(Streams, Stdio), Fault> {
    let locate = |path: &PathBuf| {
        template.map_or_else(|| Ok(path.clone()), |template| template.locate(path))
    };
    let stderr = locate(&order.stderr)?;
    match stdin_and_stdout {
        Some((stdin, stdout)) => {
            Ok(Streams::open_with_pipes(stdin, stdout, &stderr, order.limits.file_bytes)?)
        }
        None => Ok(Streams::open(&locate(&order.stdout)?, &stderr, order.limits.file_bytes)?),
    }
}

/// The settings of a command that depend on whether it has namespaces.
#[derive(Default)]
struct Isolated {
    /// The exec root, as the command sees it.
    folder: PathBuf,
    filter: Option<Vec<libc::sock_filter>>,
    network: Option<OwnedFd>,
    bridge: Option<bridge::Connection>,
    top_layer: Option<MountedLayer>,
    /// Whether `/sys` is the sandbox's.
    has_sys: bool,
}

fn isolate(
    order: &Order,
    template: &Template,
    shared: &SharedState,
    network: Option<OwnedFd>,
    inner: Option<&InnerNamespaces>,
    pid_max: Option<u32>,
    Passed { layer_socket, bridge_socket, port_socket, .. }: Passed,
) -> Result<Isolated, Fault> {
    if let Some(root) = &template.linked_root
        && linked_root::is_wanted(order)
        && order.image.is_none()
    {
        root.enter()?;
    }
    sys::unshare(libc::CLONE_NEWNS | libc::CLONE_NEWIPC | libc::CLONE_NEWUTS, Step::Namespaces)?;
    let network = match order.network {
        Network::Loopback if inner.is_some() => {
            network::enter_new(inner).map(|_not_pooled| None)?
        }
        Network::Loopback => Some(shared.networks.enter(network)?),
        Network::Bridge | Network::Host => None,
    };
    let connect = |socket| bridge::Connection::enter(inner, socket);
    let bridge = bridge_socket.map(connect).transpose()?;
    if let Some((port, node)) = order.loopback_port.zip(port_socket) {
        network::send_listener(port, &node)?;
    }
    rustix::system::sethostname(HOST_NAME).during(Step::HostName)?;
    let top_layer = layer_socket.map(|socket| template.mount_top_layer(&socket)).transpose()?;
    let has_sys = mounts::add(order, template, shared.shared_memory_bytes, pid_max)?;
    let filter = Some(shared.filter.clone());
    let folder = order.mount_point.clone();
    Ok(Isolated { folder, filter, network, bridge, top_layer, has_sys })
}

/// Runs the command and ends its tree; `None` if the run was cancelled.
fn supervise(prepared: Prepared, shared: &SharedState) -> Result<Option<Ending>, Fault> {
    let is_namespace = shared.template.is_some();
    let mut streams = prepared.streams;
    let signals = sys::signal_descriptor()?;
    let shared_kills = || shared.shared_kills.as_ref().and_then(SharedKillCounter::read);
    let kills_before = shared_kills();
    let started = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let start = Instant::now();
    let main = prepared.command.spawn()?;
    let mut tree = ProcessTree { is_namespace, main, main_status: None, signals };
    let deadline = prepared.timeout.and_then(|timeout| start.checked_add(timeout));
    let group = prepared.command.group();
    let oom_kill = || {
        let unattributed = (shared_kills() != kills_before).then_some(OomKill::Unattributed);
        group.and_then(Group::oom_kill).or(unattributed)
    };
    let mut control = prepared.control;
    let mut waited = loop {
        let socket = control.as_ref().map(AsFd::as_fd);
        match tree.wait(&mut streams, socket, deadline, |tree| tree.main_status.is_some()) {
            WaitOutcome::Called => control.take_if(|it| !it.answer(|| oom_kill().is_some())),
            waited => break waited,
        };
    };
    let timed_out = waited == WaitOutcome::TimedOut;
    if timed_out {
        tree.signal(Signal::TERM);
        // A stopped process handles SIGTERM only after it is continued.
        tree.signal(Signal::CONT);
        // Wait for all processes, not only the main one.
        waited =
            tree.wait(&mut streams, None, Instant::now().checked_add(prepared.grace), |_| false);
    }
    let wall = start.elapsed();
    if !is_namespace && let Some(group) = group {
        // Kill the group atomically: a fork bomb can outrun a walk of the process tree.
        group.kill();
    }
    tree.kill();
    streams.finish();
    if waited == WaitOutcome::Stopped {
        return Ok(None);
    }
    if let Some(network) = &prepared.network {
        shared.networks.release(network);
    }
    let mut ending = Ending {
        wait_status: tree.main_status.unwrap_or(Signal::KILL.as_raw()),
        timed_out,
        oom_kill: oom_kill(),
        top_layer_error: prepared.top_layer.as_ref().and_then(MountedLayer::error),
        has_lost_bridge: prepared.bridge.as_ref().is_some_and(bridge::Connection::is_lost),
        started,
        wall,
        ..measure(group)
    };
    match streams.truncation() {
        Some(Truncation::TooLarge) => ending.wait_status = Signal::XFSZ.as_raw(),
        Some(Truncation::Failed(errno)) => ending.stream_error = Some(errno),
        None => {}
    }
    Ok(Some(ending))
}

/// An [`Ending`] that holds only the resource usage of all reaped processes.
fn measure(group: Option<&Group>) -> Ending {
    let usage = sys::children_usage();
    let time = |time: libc::timeval| {
        Duration::from_secs(number(time.tv_sec)) + Duration::from_micros(number(time.tv_usec))
    };
    Ending {
        user: time(usage.ru_utime),
        system: time(usage.ru_stime),
        // The kernel counts in KiB.
        max_rss_bytes: number(usage.ru_maxrss) * 1024,
        peak_memory_bytes: group.and_then(Group::peak_bytes),
        // The kernel counts in units of 512 bytes.
        read_bytes: number(usage.ru_inblock) * 512,
        written_bytes: number(usage.ru_oublock) * 512,
        minor_faults: number(usage.ru_minflt),
        major_faults: number(usage.ru_majflt),
        voluntary_switches: number(usage.ru_nvcsw),
        involuntary_switches: number(usage.ru_nivcsw),
        ..Ending::default()
    }
}

fn number(value: i64) -> u64 {
    u64::try_from(value).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_reports_fit_one_atomic_pipe_write() {
        let ending = Ending {
            wait_status: i32::MIN,
            timed_out: true,
            oom_kill: Some(OomKill::Unattributed),
            stream_error: Some(i32::MIN),
            has_lost_bridge: true,
            top_layer_error: Some(i32::MIN),
            started: Duration::MAX,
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
        };
        let ended = Report::Ended { id: u64::MAX, ending: Box::new(ending) };
        let fault = Fault::last(Step::OpenOutput).about("é".repeat(libc::PIPE_BUF));
        for report in [ended, failed(u64::MAX, &fault)] {
            assert!(wire::to_frame(&report).unwrap().len() <= libc::PIPE_BUF, "{report:?}");
        }
    }
}
