//! The systemd unit that `init` writes, and the shell commands that install it and let its user
//! access the files and folders in the settings.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use bbb_bucket::BucketLocation;

use super::{
    FILE_FLAGS,
    inherited::{InheritedVariables, names_a_file},
    quoted,
};
use crate::flags::{Flags, Settings, variable_of};

const UNIT: &str = include_str!("../../../../../packaging/systemd/buildbuildbuild.service");
const SCRIPT: &str = include_str!("install.sh");
const SETTINGS_FILE: &str = "/etc/default/buildbuildbuild";
/// The unit's state directory, which the package also makes the user's home.
const STATE_DIRECTORY: &str = "/var/lib/buildbuildbuild";
/// Where files go that the service cannot read in their place.
const COPIES_FOLDER: &str = "/etc/buildbuildbuild";
/// The unit shows the service empty folders in place of these.
const HIDDEN_FOLDERS: [&str; 3] = ["/tmp", "/var/tmp", "/etc/default"];

const OTHERS_READ: u32 = 0o004;
const OTHERS_SEARCH: u32 = 0o001;

/// The unit's own `TimeoutStopSec=`.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);
/// How much longer than `--drain_timeout` a stop may take.
const STOP_MARGIN: Duration = Duration::from_secs(30);

/// The paths, devices and timeout for which the packaged unit must be adapted.
pub(super) struct SystemdService {
    program: PathBuf,
    /// The folders outside its state directory that it writes to.
    writable: Vec<PathBuf>,
    /// The files that it cannot read in their place, each with its variable.
    unreadable: Vec<(String, PathBuf)>,
    devices: Vec<PathBuf>,
    stop_timeout: Duration,
    lowest_port: Option<u16>,
}

impl SystemdService {
    pub(super) fn new(
        program: PathBuf,
        flags: &Flags,
        settings: &Settings,
        inherited: &InheritedVariables,
    ) -> Self {
        let bucket = settings.bucket.as_ref().and_then(|bucket| match &bucket.location {
            BucketLocation::Folder(folder) => Some(folder.clone()),
            BucketLocation::S3 { .. } | BucketLocation::Cloud { .. } => None,
        });
        let cache_dir = flags.cache_dir.as_ref().map(|_| settings.cache_dir.clone());
        let of_flags = FILE_FLAGS.iter().filter_map(|flag| flags.sources.find(flag));
        let of_flags = of_flags.map(|setting| (variable_of(&setting.name), setting.value.clone()));
        let of_libraries =
            inherited.variables.iter().filter(|(name, _)| names_a_file(name)).cloned();
        let files = of_flags.chain(of_libraries).map(|(name, path)| (name, PathBuf::from(path)));
        let gossip = settings.cluster.as_ref().map(|cluster| cluster.bind);
        let addresses =
            [Some(settings.listen), settings.web_ui.listen, gossip].into_iter().flatten();
        Self {
            program,
            writable: bucket.into_iter().chain(cache_dir).collect(),
            unreadable: files
                .filter(|(_, path)| {
                    inaccessible_ancestor(path).is_some() || !allows_others(path, OTHERS_READ)
                })
                .collect(),
            devices: settings.actions.all_devices(),
            stop_timeout: STOP_TIMEOUT.max(settings.drain_timeout.saturating_add(STOP_MARGIN)),
            lowest_port: addresses.map(|address| address.port()).filter(|port| *port > 0).min(),
        }
    }

    /// The unit of the package, with this program, these folders and devices, and this timeout.
    pub(super) fn unit(&self) -> String {
        let for_each_folder = |option: &str| -> String {
            self.writable
                .iter()
                .map(|folder| format!("\n{option}={}", quoted_for_unit(folder)))
                .collect()
        };
        let stop_timeout = |timeout: Duration| format!("TimeoutStopSec={}s", timeout.as_secs());
        let options = self.devices.iter().flat_map(|device| device_options(device));
        let devices = options.fold("PrivateDevices=yes".to_owned(), |all, line| all + "\n" + &line);
        UNIT.replace("PrivateDevices=yes", &devices)
            .replace("/usr/bin/buildbuildbuild", &quoted_for_unit(&self.program))
            .replace(
                "remote-fs.target",
                &format!("remote-fs.target{}", for_each_folder("RequiresMountsFor")),
            )
            .replace(
                "ProtectSystem=strict",
                &format!("ProtectSystem=strict{}", for_each_folder("ReadWritePaths")),
            )
            .replace(&stop_timeout(STOP_TIMEOUT), &stop_timeout(self.stop_timeout))
    }

    /// A script that runs [`Self::commands`] on other machines.
    pub(super) fn script(&self, dir: &Path) -> String {
        let commands = self.commands(dir, Path::new("."), "other-machines.env").join("\n");
        format!("{SCRIPT}{} --version\n{commands}\n", quoted(&self.program))
    }

    /// The shell commands that install the files of `written_to` and start the service. They find
    /// those files in `dir`.
    pub(super) fn commands(&self, written_to: &Path, dir: &Path, settings: &str) -> Vec<String> {
        let quoted_dir = quoted(dir);
        let absolute_dir = std::path::absolute(written_to).unwrap_or_default();
        let mut lines = vec![
            "id buildbuildbuild 2>/dev/null || useradd --system --user-group buildbuildbuild"
                .to_owned(),
        ];
        for folder in &self.writable {
            lines.push(format!("install -d -o buildbuildbuild {}", quoted(folder)));
            // The instructions start a node by hand first, which leaves files of another user in
            // the folder. The service's user must own them.
            if !has_foreign_files(folder) {
                lines.push(format!("chown -R buildbuildbuild: {}", quoted(folder)));
            }
        }
        lines.push(format!(
            "install -m 644 {quoted_dir}/buildbuildbuild.service /etc/systemd/system/"
        ));
        lines.push(format!(
            "install -m 640 -g buildbuildbuild {quoted_dir}/{settings} {SETTINGS_FILE}"
        ));
        for (variable, path) in &self.unreadable {
            let copy =
                format!("{COPIES_FOLDER}/{}", variable.trim_start_matches("BBB_").to_lowercase());
            // On another machine `dir` has another absolute path, so its files are named through
            // `dir` as it was given.
            let path = path.strip_prefix(&absolute_dir).map_or(path.clone(), |name| dir.join(name));
            lines.push(format!("install -D -m 640 -g buildbuildbuild {} {copy}", quoted(&path)));
            lines.push(format!("sed -i 's|^{variable}=.*|{variable}={copy}|' {SETTINGS_FILE}"));
        }
        lines.push(
            "systemctl enable buildbuildbuild && systemctl restart buildbuildbuild".to_owned(),
        );
        lines
    }

    /// The problems that the commands do not fix.
    pub(super) fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        let program = (&self.program, "Move the program to /usr/local/bin, and run init again");
        let folders = self
            .writable
            .iter()
            .map(|folder| (folder, "For a service, choose a folder such as /srv/buildbuildbuild"));
        for (path, fix) in folders.chain([program]) {
            notes.extend(inaccessible_ancestor(path).map(|parent| {
                format!(
                    "the service cannot reach {} below {}. {fix}",
                    path.display(),
                    parent.display()
                )
            }));
        }
        for folder in self.writable.iter().filter(|folder| has_foreign_files(folder)) {
            notes.push(format!(
                "{} holds other files, so the commands do not give its content to the service's user. Choose an empty folder",
                folder.display()
            ));
        }
        if !self.unreadable.is_empty() {
            let names: Vec<_> = self.unreadable.iter().map(|(variable, _)| &**variable).collect();
            notes.push(format!(
                "the service cannot read the files of {} where they are, so the commands copy them. Renew them in {COPIES_FOLDER}",
                names.join(", ")
            ));
        }
        notes.extend(self.lowest_port.filter(|port| *port < 1024).map(|port| {
            format!("the service has no privileges, and may not listen on port {port}. Choose one above 1023")
        }));
        notes
    }
}

/// The options with which a service can open `device` despite `PrivateDevices=yes`.
pub(crate) fn device_options(device: &Path) -> [String; 2] {
    let path = quoted_for_unit(device);
    [format!("BindPaths={path}"), format!("DeviceAllow={path} rw")]
}

/// The folder above `path` that the unit hides, or that the service's user may not enter.
fn inaccessible_ancestor(path: &Path) -> Option<PathBuf> {
    let is_inaccessible = |folder: &&Path| {
        HIDDEN_FOLDERS.iter().any(|hidden| *folder == Path::new(hidden))
            || folder.exists()
                && !allows_others(folder, OTHERS_SEARCH)
                && *folder != Path::new(STATE_DIRECTORY)
    };
    let find =
        |path: &Path| path.ancestors().skip(1).filter(is_inaccessible).last().map(Path::to_owned);
    find(path).or_else(|| find(&path.canonicalize().ok()?))
}

/// Whether `path` has the permission bit `mode`.
fn allows_others(path: &Path, mode: u32) -> bool {
    path.metadata().is_ok_and(|found| found.permissions().mode() & mode != 0)
}

/// Whether a folder has content that is neither a bucket's (which has `v1/meta`) nor a store's
/// (which has `VERSION`).
fn has_foreign_files(folder: &Path) -> bool {
    if folder.join("v1/meta").exists() {
        return false;
    }
    let is_store = folder.join("VERSION").exists();
    fs::read_dir(folder).into_iter().flatten().flatten().any(|entry| {
        let name = entry.file_name();
        // A store accepts hidden entries beside its own. Outside the service's home they may be a
        // person's.
        if name.as_encoded_bytes().starts_with(b".") {
            folder != Path::new(STATE_DIRECTORY)
        } else {
            !is_store && name != "lost+found"
        }
    })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidden_entries_of_a_person_are_not_given_to_the_service() {
        let store = tempfile::tempdir().unwrap();
        fs::write(store.path().join("VERSION"), "").unwrap();
        assert!(!has_foreign_files(store.path()));
        fs::create_dir(store.path().join(".ssh")).unwrap();
        assert!(has_foreign_files(store.path()));
    }
}
