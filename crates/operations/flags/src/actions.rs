//! Validates the flags for optional features of actions: devices, nested namespaces, Docker,
//! persistent workers, reuse, lazy inputs and the exec root.

use std::{
    collections::BTreeSet,
    os::unix::fs::FileTypeExt as _,
    path::{Component, Path, PathBuf},
};

use bbb_distrust::ExecRootChoice;
use bbb_grpc::execution::ReuseMode;
use bbb_platform::counted::{self, Inventory};

use super::{error::FlagError, raw::Flags};

/// Names in `/dev` that the sandbox provides itself.
const STANDARD_DEVICES: [&str; 13] = [
    "fd", "full", "null", "ptmx", "pts", "random", "shm", "stderr", "stdin", "stdout", "tty",
    "urandom", "zero",
];

/// Features of actions that are off by default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ActionFlags {
    /// Character devices below `/dev` that actions may ask for; sorted.
    pub devices: Vec<PathBuf>,
    /// The devices, such as GPUs, that `--platform` lists as a resource to divide among actions;
    /// none of them is in `devices`.
    pub resource_devices: Vec<PathBuf>,
    /// `--exec_root`. With `None`, the cache's stored setting decides.
    pub exec_root: Option<ExecRootChoice>,
    /// Whether actions may create namespaces.
    pub nested_namespaces: bool,
    /// Whether actions may ask for a Docker daemon.
    pub containers: bool,
    /// How many persistent workers may run.
    pub persistent_workers: usize,
    /// The mode of `--reuse`; `None` for off.
    pub reuse: Option<ReuseMode>,
    /// Whether inputs are fetched when they are read.
    pub lazy_inputs: bool,
}

impl ActionFlags {
    /// The devices that actions can get, by name or with a resource.
    pub fn all_devices(&self) -> Vec<PathBuf> {
        [&*self.devices, &self.resource_devices].concat()
    }

    /// The flags in use that need the FUSE layer; `None` if there are none.
    pub const fn fuse_layer_flags(&self) -> Option<&'static str> {
        match (self.reuse, self.lazy_inputs) {
            (None, false) => None,
            (None, true) => Some("--lazy_inputs"),
            (Some(_), false) => Some("--reuse"),
            (Some(_), true) => Some("--reuse and --lazy_inputs"),
        }
    }

    pub(super) fn parse(flags: &Flags) -> Result<Self, FlagError> {
        let parse = |text: &String| {
            parse_device(text).map_err(|advice| FlagError::value("sandbox_device", text, advice))
        };
        let mut devices: Vec<_> =
            flags.sandbox_device.iter().map(parse).collect::<Result<_, _>>()?;
        devices.sort();
        devices.dedup();
        Ok(Self {
            resource_devices: resource_devices(&flags.platform, &devices)?,
            devices,
            exec_root: flags.exec_root,
            nested_namespaces: flags.sandbox_nested_namespaces,
            containers: flags.sandbox_containers,
            persistent_workers: flags.persistent_workers,
            reuse: flags.reuse,
            lazy_inputs: flags.lazy_inputs,
        })
    }
}

/// The devices that the resources among `properties` list. Refuses a device that is also in another
/// resource, or among the `named` ones of `--sandbox_device`.
fn resource_devices(properties: &[String], named: &[PathBuf]) -> Result<Vec<PathBuf>, FlagError> {
    let mut listed = Vec::new();
    let mut resources = Vec::new();
    for text in properties {
        let Some(property @ (name, _)) = text.split_once('=') else { continue };
        let refusal = |advice: String| FlagError::value("platform", text, advice);
        let mut own = BTreeSet::new();
        for path in Inventory::of([property].into_iter()).listed_devices() {
            let found =
                parse_device(path).map_err(|advice| refusal(format!("{path}: {advice}")))?;
            if named.contains(&found) || listed.contains(&found) {
                return Err(refusal(format!(
                    "{path} is also a --sandbox_device, or in another resource"
                )));
            }
            own.insert(found);
        }
        if let Some(resource) = counted::named(name).filter(|_| !own.is_empty()) {
            if resources.contains(&resource) {
                return Err(refusal(
                    "list all devices of a resource in one flag, separated by commas".into(),
                ));
            }
            resources.push(resource);
        }
        listed.extend(own);
    }
    Ok(listed)
}

fn parse_device(text: &str) -> Result<PathBuf, String> {
    let path: PathBuf = Path::new(text.trim()).components().collect();
    let name = path.strip_prefix("/dev").unwrap_or(Path::new(".."));
    if text.contains(',') || !name.components().all(|part| matches!(part, Component::Normal(_))) {
        return Err("use one path below /dev, like /dev/kvm, and repeat the flag for more".into());
    }
    if STANDARD_DEVICES.iter().any(|standard| name.starts_with(standard)) {
        return Err("every action has its own already".into());
    }
    let found = path.metadata().map_err(|error| {
        format!(
            "cannot be accessed: {error}; a systemd unit needs BindPaths= and DeviceAllow= for it"
        )
    })?;
    if found.is_dir() {
        return Err("is a folder: name each device in it".into());
    }
    if !found.file_type().is_char_device() {
        return Err("is not a character device".into());
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn says_why_a_path_is_no_device_for_actions() {
        for (text, advice) in [
            ("kvm", "use one path below /dev"),
            ("/dev/../etc/passwd", "use one path below /dev"),
            ("/dev/kvm,/dev/fuse", "use one path below /dev"),
            ("/dev//null", "every action has"),
            ("/dev/pts/0", "every action has"),
            ("/dev/absent", "cannot be accessed"),
            ("/dev/", "is a folder"),
        ] {
            let found = parse_device(text).unwrap_err();
            assert!(found.starts_with(advice), "{text}: {found}");
        }
    }
}
