//! Sets the launcher's process attributes, which all actions inherit: OOM score, open file limit,
//! session, signals and standard streams.

use rustix::process::Resource;
use rustix::thread::{CapabilitySet, CapabilitySets};

use crate::setup_error::{SetupError, SetupStep, StepContext};
use crate::sys;

/// The `oom_score_adj` of actions (proc(5)). They count as using an extra half of all memory.
const OOM_SCORE_ADJ: i32 = 500;

/// Makes the OOM killer prefer actions to the node. All descendants inherit the adjustment, and the
/// kernel kills the largest first.
pub(super) fn raise_oom_score() {
    const FILE: &str = "/proc/self/oom_score_adj";
    let now = std::fs::read_to_string(FILE).ok().and_then(|text| text.trim().parse().ok());
    if now.is_none_or(|now: i32| now < OOM_SCORE_ADJ) {
        // Best effort: on failure the kernel's default applies. An action can also restore that
        // default, unless the node has CAP_SYS_RESOURCE.
        let _ = std::fs::write(FILE, OOM_SCORE_ADJ.to_string());
    }
}

/// Like [`raise_oom_score`], but descendants may undo it. Docker starts no container otherwise.
pub(super) fn raise_oom_score_revocably() -> rustix::io::Result<()> {
    let all = rustix::thread::capabilities(None)?;
    let effective = all.effective - CapabilitySet::SYS_RESOURCE;
    rustix::thread::set_capabilities(None, CapabilitySets { effective, ..all })?;
    raise_oom_score();
    rustix::thread::set_capabilities(None, all)
}

/// The highest soft limit on open files. Some containers allow 2^30, and some programs close every
/// possible descriptor.
const MAX_OPEN_FILES: u64 = 1 << 20;

/// Raises the soft limit on open files: the launcher holds about ten for each cgroup. Actions
/// inherit the limit, as Bazel's local actions inherit the one that its JVM has raised.
pub(super) fn raise_open_files() {
    let mut limit = rustix::process::getrlimit(Resource::Nofile);
    limit.current = Some(limit.maximum.unwrap_or(u64::MAX).min(MAX_OPEN_FILES));
    // On failure the inherited limit stays, which is enough for about a hundred slots.
    let _ = rustix::process::setrlimit(Resource::Nofile, limit);
}

/// Detaches this process from the node's terminal, signal settings and standard streams.
pub(super) fn detach() -> Result<(), SetupError> {
    // Fails only if this process already leads a session.
    let _ = rustix::process::setsid();
    sys::default_signals();
    sys::block_signals(&sys::WATCHED_SIGNALS)?;
    // Replace stdin and stdout so that no action inherits the channels to the node. The duplicates
    // made in `main` are marked close-on-exec below.
    let null = rustix::fs::open("/dev/null", rustix::fs::OFlags::RDWR, rustix::fs::Mode::empty())
        .during(SetupStep::Device)?;
    rustix::stdio::dup2_stdin(&null).during(SetupStep::Device)?;
    rustix::stdio::dup2_stdout(&null).during(SetupStep::Device)?;
    sys::close_from_on_exec(3)
}
