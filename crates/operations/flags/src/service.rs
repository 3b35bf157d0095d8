//! What a node's flags ask of its systemd unit. `deploy` works this out on the operator's machine,
//! so nothing here looks at files or devices.

use std::{path::PathBuf, time::Duration};

use bbb_bucket::BucketLocation;
use bbb_platform::counted::Inventory;

use super::{
    error::FlagError,
    raw::Flags,
    settings::durations,
    values::{parse_boolean, parse_port},
};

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
    /// Fails if one of the flags that it reads is invalid.
    pub fn of(flags: &Flags) -> Result<Self, FlagError> {
        Self::parse(flags).map_err(|refusal| flags.sources.with_origin(refusal))
    }

    /// The folders outside its state directory that the service writes to.
    pub fn folders(&self) -> impl Iterator<Item = &PathBuf> {
        self.bucket_folder.iter().chain(&self.cache_dir)
    }

    fn parse(flags: &Flags) -> Result<Self, FlagError> {
        let resources = Inventory::of(flags.platform.iter().filter_map(|it| it.split_once('=')));
        let named = flags.sandbox_device.iter().map(|it| it.trim());
        let containers = flags.sandbox_containers.as_deref();
        Ok(Self {
            cache_dir: flags.cache_dir.as_ref().map(PathBuf::from),
            bucket_folder: match flags.bucket.as_deref().map(str::parse) {
                Some(Ok(BucketLocation::Folder(folder))) => Some(folder),
                _ => None,
            },
            devices: named.chain(resources.listed_devices()).map(PathBuf::from).collect(),
            drain_timeout: durations::drain_timeout(flags)?,
            needs_root: parse_boolean("sandbox_containers", containers, false)?,
            port: parse_port("port", flags.port.as_deref().unwrap_or("1234"), 0)?,
        })
    }
}
