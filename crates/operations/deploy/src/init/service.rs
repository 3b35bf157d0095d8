//! The systemd unit that `init` writes and `deploy` installs: that of the package, adapted to the
//! settings.

use std::{
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use bbb_flags::ServiceNeeds;

const UNIT: &str = include_str!("../../../../../packaging/systemd/buildbuildbuild.service");
const AS_ROOT: &str = include_str!("../../../../../packaging/systemd/containers.conf");
/// The unit's state directory, which the package also makes the user's home.
pub(crate) const STATE_DIRECTORY: &str = "/var/lib/buildbuildbuild";
/// The unit shows the service empty folders in place of these.
const HIDDEN_FOLDERS: [&str; 3] = ["/tmp", "/var/tmp", "/etc/default"];
const OTHERS_SEARCH: u32 = 0o001;

/// The unit's own `TimeoutStopSec=`.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);
/// How much longer than `--drain_timeout` a stop may take.
const STOP_MARGIN: Duration = Duration::from_secs(30);

/// The unit of the package, with this program, and with these folders, devices and timeout.
pub(crate) fn unit(program: &Path, needs: &ServiceNeeds) -> String {
    let for_each_folder = |option: &str| -> String {
        needs.folders().map(|folder| format!("\n{option}={}", quoted_for_unit(folder))).collect()
    };
    let stop_timeout = |timeout: Duration| format!("TimeoutStopSec={}s", timeout.as_secs());
    let own_timeout = STOP_TIMEOUT.max(needs.drain_timeout.saturating_add(STOP_MARGIN));
    let options = needs.devices.iter().flat_map(|device| device_options(device));
    let devices = options.fold("PrivateDevices=yes".to_owned(), |all, line| all + "\n" + &line);
    let as_root = AS_ROOT.find("[Service]").filter(|_| needs.needs_root).map(|at| &AS_ROOT[at..]);
    with_program(UNIT, program)
        .replace("PrivateDevices=yes", &devices)
        .replace(
            "remote-fs.target",
            &format!("remote-fs.target{}", for_each_folder("RequiresMountsFor")),
        )
        .replace(
            "ProtectSystem=strict",
            &format!("ProtectSystem=strict{}", for_each_folder("ReadWritePaths")),
        )
        .replace(&stop_timeout(STOP_TIMEOUT), &stop_timeout(own_timeout))
        + as_root.unwrap_or_default()
}

/// Replaces the program that a unit starts.
pub(crate) fn with_program(unit: &str, program: &Path) -> String {
    let line = |line: &str| {
        if line.starts_with("ExecStart=") && line.ends_with(" $BBB_COMMAND") {
            format!("ExecStart={} $BBB_COMMAND\n", quoted_for_unit(program))
        } else {
            format!("{line}\n")
        }
    };
    unit.lines().map(line).collect()
}

/// Whether two units differ only in comments and empty lines.
pub(crate) fn is_same_unit(one: &str, other: &str) -> bool {
    let is_option = |line: &&str| !line.trim().is_empty() && !line.starts_with('#');
    one.lines().filter(is_option).eq(other.lines().filter(is_option))
}

/// The settings with which the service would not start on a machine like this one.
pub(super) fn notes(needs: &ServiceNeeds, ports: impl Iterator<Item = u16>) -> Vec<String> {
    let unreachable = |folder: &PathBuf| {
        Some(format!(
            "a service cannot reach {} below {}. For deploy, choose a folder such as /srv/buildbuildbuild",
            folder.display(),
            inaccessible_ancestor(folder)?.display()
        ))
    };
    let privileged = ports.filter(|port| (1..1024).contains(port)).min().map(|port| {
        format!("the service has no privileges, and may not listen on port {port}. Choose one above 1023")
    });
    needs.folders().filter_map(unreachable).chain(privileged).collect()
}

/// The options with which a service can open `device` despite `PrivateDevices=yes`.
pub fn device_options(device: &Path) -> [String; 2] {
    let path = quoted_for_unit(device);
    [format!("BindPaths={path}"), format!("DeviceAllow={path} rw")]
}

/// The folder above `path` that the unit hides, or that the service's user may not enter.
fn inaccessible_ancestor(path: &Path) -> Option<PathBuf> {
    let is_closed = |folder: &Path| {
        folder.metadata().is_ok_and(|found| found.permissions().mode() & OTHERS_SEARCH == 0)
    };
    let is_inaccessible = |folder: &&Path| {
        HIDDEN_FOLDERS.iter().any(|hidden| *folder == Path::new(hidden))
            || is_closed(folder) && *folder != Path::new(STATE_DIRECTORY)
    };
    let find =
        |path: &Path| path.ancestors().skip(1).filter(is_inaccessible).last().map(Path::to_owned);
    find(path).or_else(|| find(&path.canonicalize().ok()?))
}

/// A path as a word of a unit (`systemd.syntax(7)`), in which `%` starts a specifier.
fn quoted_for_unit(path: &Path) -> String {
    let text = path.to_string_lossy().replace('%', "%%");
    if text.contains([' ', '\t', '"', '\'', '\\']) {
        format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
    } else {
        text
    }
}
