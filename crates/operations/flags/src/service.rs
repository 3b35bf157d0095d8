//! What a node's flags ask of its systemd unit. `deploy` works this out on the operator's machine,
//! so nothing here looks at files or devices.

use std::{path::PathBuf, time::Duration};

use bbb_bucket::BucketLocation;
use bbb_platform::counted::Inventory;

use super::raw::Flags;

/// The folders, devices, privileges and time that the service needs.
#[derive(Clone, Debug)]
pub struct ServiceNeeds {
    /// `None` for the unit's own state directory.
    pub cache_dir: Option<PathBuf>,
    /// Set if the bucket is a folder.
    pub bucket_folder: Option<PathBuf>,
    /// The devices that actions may get.
    pub devices: Vec<PathBuf>,
    /// The value of `--drain_timeout`.
    pub drain_timeout: Duration,
    /// `--sandbox_containers` needs root.
    pub needs_root: bool,
    /// The port for clients.
    pub port: u16,
}

impl ServiceNeeds {
    /// What a node with these flags needs.
    pub fn of(flags: &Flags) -> Self {
        let properties = flags.platform.iter().filter_map(|property| property.split_once('='));
        let resources = Inventory::of(properties);
        let named = flags.sandbox_device.iter().map(|device| device.trim());
        Self {
            cache_dir: flags.cache_dir.as_ref().map(PathBuf::from),
            bucket_folder: match &flags.bucket {
                Some(BucketLocation::Folder(folder)) => Some(folder.clone()),
                _ => None,
            },
            devices: named.chain(resources.listed_devices()).map(PathBuf::from).collect(),
            drain_timeout: flags.drain_timeout,
            needs_root: flags.sandbox_containers,
            port: flags.port,
        }
    }

    /// The folders outside its state directory that the service writes to.
    pub fn folders(&self) -> impl Iterator<Item = &PathBuf> {
        self.bucket_folder.iter().chain(&self.cache_dir)
    }
}
