//! The checks of `doctor` for the limits in the settings, the kernel, the disk and the sandbox.

use std::{
    fs::File,
    io::{self, Write as _},
    path::Path,
    time::Instant,
};

use bbb_flags::{Settings, free_bytes};
use bbb_platform::decimal::format_bytes;
use bbb_sandbox::{Config, Enforced, LinuxSandbox, Mode, Sandbox as _, SandboxFeatures};
use bbb_sync::with_causes;
use rustix::process::{Resource, getrlimit};
use tempfile::TempDir;

use super::{finding::Check, unit::Unit};
use crate::{
    node::summary::{FUSE_REMEDY, OOM_GROUP_REMEDY, sandbox_remedy},
    process::open_files,
    sandbox::{containers, namespaces::NamespaceRefusal},
};

/// More slots for each core than this only make actions wait for the processor.
const MAX_SLOTS_PER_CORE: usize = 4;
const MIN_FREE_BYTES: u64 = 2 << 30;
const SPEED_TEST_MIB: usize = 64;
const MIN_WRITE_BYTES_PER_S: f64 = 30e6;
/// The values of `f_type` in statfs(2) for NFS, SMB, SMB2 and FUSE.
const REMOTE_FILE_SYSTEMS: [u32; 4] = [0x6969, 0xff53_4d42, 0xfe53_4d42, 0x6573_5546];

pub(super) fn check_settings(mut check: Check<'_>, settings: &Settings) {
    let Settings { worker_slots, cores, .. } = *settings;
    check.ok(format!(
        "{worker_slots} slots on {cores} cores, {} of disk, {} of memory",
        format_bytes(settings.cache_size_bytes),
        format_bytes(settings.memory_bytes)
    ));
    for note in settings.notes() {
        let consequence = "The node starts, but perhaps not as you intend.";
        check.warning(
            note,
            consequence,
            "Change the setting that is named; --print_config shows all.",
        );
    }
    if worker_slots > MAX_SLOTS_PER_CORE * cores {
        check.warning(
            format!("--worker_slots={worker_slots} on {cores} cores"),
            "Actions compete for the processors and for memory, and tests time out.",
            format!("Use --worker_slots={cores}, unless your actions mostly wait."),
        );
    }
}

pub(super) fn check_kernel(mut check: Check<'_>, unit: Option<&Unit>) {
    check.ok(format!("Linux {}", rustix::system::uname().release().to_string_lossy()));
    let limit = unit.map_or_else(|| getrlimit(Resource::Nofile).maximum, Unit::open_files);
    if let Some(limit) = limit.filter(|limit| *limit < open_files::RECOMMENDED_LIMIT) {
        check.warning(
            format!("at most {limit} files may be open"),
            "The node refuses connections and transfers under load.",
            "Raise the hard limit: ulimit -Hn 65536, or LimitNOFILE=65536 in the unit.",
        );
    }
}

pub(super) fn check_disk(mut check: Check<'_>, settings: &Settings) {
    let folder = settings.cache_dir.display();
    let measured = scratch_folder(&settings.cache_dir).and_then(|scratch| {
        let file_system = rustix::fs::statfs(scratch.path())?.f_type as u32;
        Ok((file_system, free_bytes(scratch.path())?, write_speed(scratch.path())?))
    });
    let (file_system, free, speed) = match measured {
        Ok(measured) => measured,
        Err(error) => {
            return check.error(
                format!("cannot write to --cache_dir={folder}: {error}"),
                "The node does not start, or stores nothing.",
                "Choose a folder that this user may write to, on a disk with free space.",
            );
        }
    };
    let state = format!(
        "{folder} has {} free and writes {}/s",
        format_bytes(free),
        format_bytes(speed as u64)
    );
    if free < MIN_FREE_BYTES {
        let consequence = "Large outputs fail, and the cache forgets quickly.";
        check.warning(state, consequence, "Free some space, or move --cache_dir.");
    } else if speed < MIN_WRITE_BYTES_PER_S {
        let consequence = "Uploads and actions wait for the disk.";
        check.warning(state, consequence, "Move --cache_dir to a local SSD.");
    } else {
        check.ok(state);
    }
    if REMOTE_FILE_SYSTEMS.contains(&file_system) {
        check.warning(
            format!("{folder} is on a network or FUSE file system"),
            "Every read is slow, and inputs are copied for each action.",
            "Use a local disk for --cache_dir. A shared folder can be the --bucket.",
        );
    }
}

/// Starts a real sandbox in a temporary folder, and reports which features work. `unit` is the
/// systemd unit that runs these settings, if there is one.
pub(super) async fn check_sandbox(mut check: Check<'_>, settings: &Settings, unit: Option<&Unit>) {
    // `check_disk` has already reported an unwritable folder.
    let Ok(scratch) = scratch_folder(&settings.cache_dir) else { return };
    match bbb_sandbox::start(settings.sandbox_config(scratch.path())).await {
        Ok(sandbox) => {
            report_sandbox(&mut check, &sandbox);
            report_limits(&mut check, sandbox.features(), unit);
            report_network(&mut check, sandbox.features(), settings.sandbox_network);
            report_bridge_network(&mut check, &sandbox).await;
            if settings.actions.containers {
                let lacks_service_cgroups =
                    unit.is_some() && sandbox.features().cgroup_version.is_none();
                report_containers(
                    &mut check,
                    settings.sandbox_config(scratch.path()),
                    lacks_service_cgroups,
                )
                .await;
            }
            if let Some(flags) = settings.actions.fuse_layer_flags() {
                match bbb_input_layer::trial(&sandbox).await {
                    Ok(()) => check.ok(format!("the FUSE layer of {flags} works")),
                    Err(why) => check.warning(
                        format!("the FUSE layer of {flags} is unavailable: {why}"),
                        "Actions run here, but their results are not reused, and all their inputs are fetched.",
                        FUSE_REMEDY,
                    ),
                }
            }
        }
        Err(error) => {
            let (flag, fix) = sandbox_remedy(&error, settings);
            let what = format!("{} ({flag})", with_causes(&error));
            check.error(what, "The node does not start.", fix);
        }
    }
    let group_oom_kill_cause = match unit {
        Some(unit) => (!unit.has("OOMPolicy", "continue"))
            .then(|| "the unit lacks OOMPolicy=continue".to_owned()),
        None => bbb_sandbox::oom_group_file().map(|file| format!("{} is set", file.display())),
    };
    if let Some(cause) = group_oom_kill_cause {
        check.warning(
            cause,
            "If actions exhaust the memory, the node and all its actions are killed.",
            OOM_GROUP_REMEDY,
        );
    }
    let _ = bbb_sandbox::remove_tree(scratch.path());
}

async fn report_containers(check: &mut Check<'_>, strict: Config, lacks_service_cgroups: bool) {
    match containers::start_sandbox(strict).await {
        Ok(_) => check.ok("the namespaces, mounts and cgroups of --sandbox_containers work"),
        Err(_) if lacks_service_cgroups => check.warning(
            "--sandbox_containers was not tried, because doctor cannot create cgroups here",
            "The service may not start.",
            "Run doctor with sudo systemd-run --scope -p Delegate=yes.",
        ),
        Err(why) => check.error(
            format!("{why} (--sandbox_containers)"),
            "The node does not start.",
            containers::REMEDY,
        ),
    }
}

fn report_network(check: &mut Check<'_>, features: &SandboxFeatures, is_on_by_default: bool) {
    let reach = "whatever this machine reaches, its cloud role included";
    if features.forbids_network {
        check.ok("no action can use the host network");
    } else if features.mode == Mode::None || is_on_by_default {
        check.warning(
            format!("all actions reach {reach}"),
            "Any client that may execute can use internal services, and the bucket if the machine's role may.",
            "Use --sandbox=namespaces without --sandbox_network, or block the metadata service with a firewall.",
        );
    } else {
        check.ok(format!(
            "an action that sets network=on reaches {reach}; --platform=network=off forbids that"
        ));
    }
}

async fn report_bridge_network(check: &mut Check<'_>, sandbox: &LinuxSandbox) {
    if sandbox.features().forbids_network || sandbox.features().mode == Mode::None {
        return;
    }
    match sandbox.bridge_refusal().await {
        None => {
            check.ok("an action that sets dockerNetwork=standard has ports of its own");
            report_internet(check, sandbox).await;
        }
        Some(why) => check.warning(
            why,
            "Actions that ask for a bridge network are refused. Calls of run get no network.",
            "Install slirp4netns, let the node's user open /dev/net/tun, and use a kernel with the modules nf_tables and nft_reject_inet.",
        ),
    }
}

async fn report_internet(check: &mut Check<'_>, sandbox: &LinuxSandbox) {
    match sandbox.restrict_internet(bbb_assets::closed_ranges([])).await {
        Ok(()) => check.ok("the permission internet gives a runner only public addresses"),
        Err(why) => check.warning(
            why,
            "Calls of run that have the permission internet, but not network, get no network.",
            "Use a kernel with the modules nf_tables and nft_reject_inet.",
        ),
    }
}

fn report_sandbox(check: &mut Check<'_>, sandbox: &LinuxSandbox) {
    let features = sandbox.features();
    let consequence = "Actions can read and change all that the node can, including the cache.";
    match (features.mode, sandbox.namespace_error()) {
        (Mode::None, None) => {
            check.warning(
                "--sandbox=none turns the sandbox off",
                consequence,
                "Leave the flag out.",
            );
        }
        (Mode::None, Some(error)) => {
            let NamespaceRefusal { cause, remedy } = NamespaceRefusal::diagnose(error);
            check.warning(format!("namespaces are unavailable: {cause}"), consequence, remedy);
        }
        _ => check.ok(format!("namespaces work; actions run as {}", features.action_user)),
    }
    match &features.overlay_refused {
        None => check.ok("overlays work"),
        Some(_) if features.mode == Mode::None => {}
        Some(why) => check.warning(
            format!("overlays are unavailable: {why}"),
            "Actions with many inputs start slowly.",
            "Use Linux 5.11 or later, with --cache_dir on ext4, XFS or Btrfs.",
        ),
    }
}

fn report_limits(check: &mut Check<'_>, features: &SandboxFeatures, unit: Option<&Unit>) {
    let version = features.cgroup_version.filter(|_| features.limits.memory == Enforced::Action);
    // `doctor` runs outside the unit, so with cgroup v2 the unit's delegation decides, not what
    // works here. systemd does not delegate cgroup v1 to a user.
    let has_v2_memory = std::fs::read_to_string("/sys/fs/cgroup/cgroup.controllers")
        .is_ok_and(|it| it.contains("memory"));
    let version = match unit {
        Some(unit) if has_v2_memory => unit.has("DelegateControllers", "memory").then_some(2),
        _ => version,
    };
    let fix = if has_v2_memory {
        "Run the node as a systemd service with Delegate=yes."
    } else {
        "Boot with cgroup v2 and its memory controller. With cgroup v1, run the node as root."
    };
    match version {
        Some(version) => check.ok(format!("cgroup v{version} limits each action")),
        None => check.warning(
            "cgroups cannot limit the memory of actions",
            "One action can use all memory, and the properties cpus and memory are not enforced.",
            fix,
        ),
    }
}

/// A temporary folder on the file system of `cache_dir`, which need not exist.
fn scratch_folder(cache_dir: &Path) -> io::Result<TempDir> {
    let existing = cache_dir.ancestors().find(|path| path.exists()).unwrap_or(cache_dir);
    TempDir::with_prefix_in(".doctor-", existing)
}

/// Measures the write throughput in bytes per second, including `fsync`.
fn write_speed(folder: &Path) -> io::Result<f64> {
    let mut mib = vec![0_u8; 1 << 20];
    // Random data, because a compressing file system would write zeros too fast.
    rand::fill(&mut mib[..]);
    let began = Instant::now();
    let mut file = File::create(folder.join("speed"))?;
    (0..SPEED_TEST_MIB).try_for_each(|_| file.write_all(&mib))?;
    file.sync_all()?;
    Ok((SPEED_TEST_MIB << 20) as f64 / began.elapsed().as_secs_f64())
}
