//! The checks of `doctor` for the installed systemd unit: whether its hardening hides a file,
//! folder or device that the settings need. `doctor` itself runs outside the unit, so its other
//! checks cannot notice that.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use bbb_bucket::BucketLocation;
use bbb_deploy::init::{FILE_FLAGS, device_options};
use bbb_flags::{Environment, Flags, Settings};

use super::finding::Check;

const NAME: &str = "buildbuildbuild.service";
const EDIT_UNIT_ADVICE: &str = "Run `systemctl edit buildbuildbuild`, and add below [Service]:";

/// The options that name writable folders, each with the folder that its values are relative to.
const WRITABLE_OPTIONS: [(&str, &str); 5] = [
    ("ReadWritePaths", "/"),
    ("BindPaths", "/"),
    ("StateDirectory", "/var/lib"),
    ("CacheDirectory", "/var/cache"),
    ("RuntimeDirectory", "/run"),
];

/// The unit with its drop-ins, as `systemctl show` prints it.
pub(super) struct Unit(String);

impl Unit {
    /// The unit, if systemd runs and the unit reads the file of `--config`.
    pub(super) fn of(flags: &Flags) -> Option<Self> {
        let config = fs::canonicalize(flags.config.as_ref()?).ok()?;
        let unit = Self(output_of("systemctl", &["show", NAME])?);
        let is_config = |file| fs::canonicalize(file).is_ok_and(|file| file == config);
        let reads_config = unit.values("EnvironmentFiles").any(is_config);
        reads_config.then_some(unit)
    }

    /// The variables of `Environment=`, which the file overrides.
    pub(super) fn environment(&self) -> Environment {
        let pairs = self.values("Environment").filter_map(|word| word.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    /// The hard limit on open files; `None` if there is none.
    pub(super) fn open_files(&self) -> Option<u64> {
        self.values("LimitNOFILE").next()?.parse().ok()
    }

    pub(super) fn has(&self, property: &str, value: &str) -> bool {
        self.values(property).any(|word| word == value)
    }

    pub(super) fn check(&self, mut check: Check<'_>, flags: &Flags, settings: &Settings) {
        let user = self.values("User").next().unwrap_or("root");
        check.ok(format!("{NAME} runs these settings as {user}"));
        if output_of("id", &["-u", user])
            .is_some_and(|id| id != rustix::process::geteuid().as_raw().to_string())
        {
            check.warning(
                format!("doctor does not run as {user}"),
                "The service may lack permissions that these checks had.",
                format!("Run it with sudo -u {user}."),
            );
        }
        let is_root =
            matches!(user, "root" | "0") && self.has("CapabilityBoundingSet", "cap_sys_admin");
        if settings.actions.containers && !is_root {
            check.error(
                "the unit lacks the privileges that --sandbox_containers needs",
                "The service does not start.",
                format!("Copy /usr/share/buildbuildbuild/containers.conf to /etc/systemd/system/{NAME}.d/."),
            );
        }
        let bucket = settings.bucket.as_ref().and_then(|bucket| match &bucket.location {
            BucketLocation::Folder(folder) => Some(folder),
            BucketLocation::S3 { .. } | BucketLocation::Cloud { .. } => None,
        });
        let folders = bucket.into_iter().chain([&settings.cache_dir]);
        let files = FILE_FLAGS.iter().filter_map(|flag| flags.sources.find(flag));
        let files = files.map(|setting| PathBuf::from(&setting.value));
        for path in files.chain(folders.clone().cloned()).filter(|path| self.hides(path)) {
            check.error(
                format!("the unit hides {}", path.display()),
                "The service does not find it, or loses its content at each restart.",
                "Move a file to /etc/buildbuildbuild, and a folder below /srv.",
            );
        }
        for folder in folders.filter(|folder| !self.hides(folder) && self.makes_read_only(folder)) {
            check.error(
                format!("the unit makes {} read-only", folder.display()),
                "The service does not start.",
                format!("{EDIT_UNIT_ADVICE} ReadWritePaths={}", folder.display()),
            );
        }
        for device in settings.actions.all_devices().iter().filter(|it| !self.allows_device(it)) {
            check.error(
                format!("the unit withholds {}", device.display()),
                "The service does not start, or its actions cannot open the device.",
                format!("{EDIT_UNIT_ADVICE} {}", device_options(device).join(" and ")),
            );
        }
    }

    fn hides(&self, path: &Path) -> bool {
        let is_temporary = is_below(path, "/tmp") || is_below(path, "/var/tmp");
        let is_covered = is_temporary && !self.has("PrivateTmp", "no")
            || self.covers("TemporaryFileSystem", "/", path)
            || self.covers("InaccessiblePaths", "/", path);
        is_covered && !self.binds(path)
    }

    fn makes_read_only(&self, folder: &Path) -> bool {
        // `ProtectSystem=` leaves `/dev` out, and with it `/dev/shm`.
        self.has("ProtectSystem", "strict")
            && !is_below(folder, "/dev")
            && !WRITABLE_OPTIONS.iter().any(|(property, base)| self.covers(property, base, folder))
    }

    fn allows_device(&self, device: &Path) -> bool {
        let is_visible = self.has("PrivateDevices", "no") || self.binds(device);
        // The devices of a class, such as `char-drm`, are not looked up, so any class but that of
        // the clock is assumed to include `device`.
        let has_class =
            self.values("DeviceAllow").any(|it| it.starts_with("char-") && it != "char-rtc");
        let is_unrestricted =
            self.has("DevicePolicy", "auto") && self.values("DeviceAllow").next().is_none();
        is_visible && (is_unrestricted || has_class || self.covers("DeviceAllow", "/", device))
    }

    fn binds(&self, path: &Path) -> bool {
        self.covers("BindPaths", "/", path) || self.covers("BindReadOnlyPaths", "/", path)
    }

    /// Whether `path` is at or below a path of `property`, whose words look like
    /// `-SOURCE:TARGET:OPTIONS`.
    fn covers(&self, property: &str, base: &str, path: &Path) -> bool {
        self.values(property).any(|word| {
            let mut parts = word.trim_start_matches(['-', '+']).split(':');
            let source = parts.next().unwrap_or_default();
            let target = parts.find(|part| part.starts_with('/')).unwrap_or(source);
            is_below(path, Path::new(base).join(target))
        })
    }

    /// The words of all lines of `property`. systemctl puts a word with spaces between double
    /// quotes.
    fn values(&self, property: &str) -> impl Iterator<Item = &str> {
        let values =
            self.0.lines().filter_map(move |it| it.strip_prefix(property)?.strip_prefix('='));
        let parts = values.flat_map(|value| value.split('"').zip([' ', '"'].into_iter().cycle()));
        parts.flat_map(|(part, separator)| part.split(separator)).filter(|word| !word.is_empty())
    }
}

/// Follows symlinks, as systemd does for its mounts. Neither path need exist.
fn is_below(path: &Path, folder: impl AsRef<Path>) -> bool {
    let real = |path: &Path| {
        let resolve =
            |above| Some(fs::canonicalize(above).ok()?.join(path.strip_prefix(above).ok()?));
        path.ancestors().find_map(resolve).unwrap_or_else(|| path.to_owned())
    };
    real(path).starts_with(real(folder.as_ref()))
}

fn output_of(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program).args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `systemctl show` prints these options as a unit has them. `scripts/kernel-trial` asks a real
    /// systemd.
    fn package_with(more: &str) -> Unit {
        Unit(
            include_str!("../../../../../packaging/systemd/buildbuildbuild.service").to_owned()
                + more,
        )
    }

    #[test]
    fn only_listed_folders_are_writable() {
        let unit = package_with("ReadWritePaths=-/srv/a \"/srv/b c\"");
        for writable in ["/var/lib/buildbuildbuild", "/srv/a/cache", "/srv/b c"].map(Path::new) {
            assert!(!unit.makes_read_only(writable) && !unit.hides(writable), "{writable:?}");
        }
        assert!(
            unit.makes_read_only("/srv/ab".as_ref()) && unit.makes_read_only("/srv/b".as_ref())
        );
        assert!(unit.hides("/var/tmp/cache".as_ref()) && unit.hides("/etc/default/key".as_ref()));
    }

    #[test]
    fn a_device_needs_both_of_its_options() {
        let kvm = Path::new("/dev/kvm");
        let options = device_options(kvm);
        assert!(options.iter().all(|option| !package_with(option).allows_device(kvm)));
        assert!(package_with(&options.join("\n")).allows_device(kvm));
    }
}
