//! Parses the platform properties that control how an action runs, for admission and the worker.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    counted,
    decimal::{self, Scaled},
    docker,
    names::{AUTO, PLAIN, UNIFORM, is_own_property},
    network,
    redact::redacted,
    run::CallOptions,
    secrets,
    table::{Estimate, FALSE, Rule, Setting, TRUE, is_one_of, is_spelling_of, rules},
};

/// The limit for all names and values together. Nodes hold them in memory until the action ends.
pub(crate) const MAX_TOTAL_BYTES: usize = 64 << 10;

/// How much of a bad value an error repeats.
const MAX_QUOTED_BYTES: usize = 100;

/// Amounts above these are typing errors.
const MAX_MILLICPUS: u64 = 1_000_000_000;
const MAX_MEMORY_BYTES: u64 = 1 << 50;

/// A longer time between SIGTERM and SIGKILL is cut to this, because the scheduler gives up an
/// attempt a minute after its timeout.
const MAX_TERMINATION_GRACE: Duration = Duration::from_secs(30);

/// BuildBuddy defines a compute unit as 1 CPU and 2.5 GB.
const COMPUTE_UNIT_BYTES_PER_MILLICPU: u64 = 2_500_000;

/// How an action asks to be run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ActionOptions {
    /// Whether the action sees the host's network. `None` leaves it to the worker.
    pub network: Option<bool>,
    /// Whether it reaches that network from a namespace with ports of its own.
    pub is_bridged: bool,
    /// Where the command sees its input root. `None` leaves it to the worker.
    pub input_root: Option<String>,
    /// Whether inputs must be staged without an overlay.
    pub plain_staging: bool,
    /// Whether the inputs of a test get the times of a script's.
    pub uniform_times: bool,
    /// Whether the action must run even if nothing that it reads has changed.
    pub forbids_reuse: bool,
    /// The most that the action may use.
    pub limit: Resources,
    /// The action's expected usage. It may use more, up to `limit`.
    pub estimate: Resources,
    /// The size of `/dev/shm`; at most the memory limit.
    pub shared_memory_bytes: Option<u64>,
    /// The timeout to use if the `Action` has none.
    pub default_timeout: Option<Duration>,
    /// The time between SIGTERM and SIGKILL after the timeout. `None` leaves it to the worker.
    pub termination_grace: Option<Duration>,
    /// The reference to the image that becomes the root, not validated. `None` leaves it to the
    /// worker.
    pub image: Option<String>,
    /// The user that the command sees, as `USER[:GROUP]` with names or numbers. `None` is the
    /// sandbox's own.
    pub user: Option<String>,
    /// The paths of the devices that the action sees, and how it shares each.
    pub devices: BTreeMap<String, Sharing>,
    /// Whether it takes an amount of a [counted resource](crate::counted), which may come with
    /// devices.
    pub has_counted_resources: bool,
    /// Whether the command becomes the arguments of its image's entry point.
    pub uses_entrypoint: bool,
    /// Whether the action gets a Docker daemon of its own.
    pub uses_docker: bool,
    /// Whether that daemon listens on a TCP port too.
    pub uses_docker_tcp: bool,
    /// The environment variables that the action gets from its client's secrets.
    pub secret_names: BTreeSet<String>,
    /// Set for a call of the subcommand `run`.
    pub call: Option<CallOptions>,
}

/// Whether other actions may have a device at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sharing {
    /// Any number of actions may.
    Shared,
    /// No other action may.
    Exclusive,
}

/// Amounts of CPU and memory. Zero means "not given".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    /// Thousandths of a CPU.
    pub millicpus: u64,
    /// Bytes of memory.
    pub memory_bytes: u64,
}

/// A property has a value that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{name}: {what}")]
pub struct InvalidProperty {
    /// The property, or `properties` if the error concerns all of them.
    pub name: &'static str,
    /// What is wrong and what would be right.
    pub what: String,
}

/// Describes the values that a property accepts.
type Expected = &'static str;

impl ActionOptions {
    /// Parses an action's properties. If a name is repeated, its first value counts.
    ///
    /// # Errors
    /// If a value is not understood, or the properties are too large.
    pub fn parse(properties: &[(String, String)]) -> Result<Self, InvalidProperty> {
        let bytes: usize = properties.iter().map(|(name, value)| name.len() + value.len()).sum();
        if bytes > MAX_TOTAL_BYTES {
            let what =
                format!("all names and values have {bytes} bytes, more than {MAX_TOTAL_BYTES}");
            return Err(InvalidProperty { name: "properties", what });
        }
        let mut options = Self::default();
        for (name, rule) in rules() {
            // In reverse, so that the first value is applied last and wins.
            let occurrences = properties.iter().rev().filter(|(key, _)| is_spelling_of(name, key));
            for (_, value) in occurrences {
                let applied = match rule {
                    _ if value.trim().is_empty() && !is_own_property(name) => Ok(()),
                    Rule::Obey(setting) => options.apply_setting(setting, value),
                    Rule::ObeyInContainer { setting, unset } if !is_one_of(value, unset) => {
                        options.apply_setting(setting, value)
                    }
                    Rule::Reserve(estimate) => options.reserve(estimate, value),
                    _ => Ok(()),
                };
                applied.map_err(|expected| invalid(name, value, expected))?;
            }
        }
        options.has_counted_resources =
            properties.iter().any(|(name, value)| counted::is_request((name, value)));
        options.uses_docker =
            properties.iter().any(|(name, value)| docker::asks_for_daemon((name, value)));
        options.call = CallOptions::of(properties);
        Ok(options)
    }

    /// Whether the action uses Docker or secrets. No digest covers its pulls or their values, so
    /// its result says nothing about any other execution.
    pub fn uses_docker_or_secrets(&self) -> bool {
        self.uses_docker || !self.secret_names.is_empty()
    }

    /// Whether the action uses a device or a counted resource, so that more than its inputs can
    /// decide its result.
    pub fn uses_devices_or_resources(&self) -> bool {
        !self.devices.is_empty() || self.has_counted_resources
    }

    /// The resources that the scheduler reserves on the worker: the estimate, and at most the
    /// limit. Files in `/dev/shm` occupy memory, so at least its size is reserved.
    pub fn reservation(&self) -> Resources {
        let within = |limit: u64, estimate| if limit > 0 { limit.min(estimate) } else { estimate };
        let memory_bytes = self.estimate.memory_bytes.max(self.shared_memory_bytes.unwrap_or(0));
        Resources {
            millicpus: within(self.limit.millicpus, self.estimate.millicpus),
            memory_bytes: within(self.limit.memory_bytes, memory_bytes),
        }
    }

    fn apply_setting(&mut self, setting: Setting, value: &str) -> Result<(), Expected> {
        match setting {
            Setting::Network if value.is_empty() => {}
            Setting::Network => {
                self.network = Some(network::parse(value)?);
                self.is_bridged = is_one_of(value, network::BRIDGED);
            }
            Setting::BlockNetwork => self.network = (!is_one_of(value, FALSE)).then_some(false),
            Setting::InputRoot => self.input_root = Some(value.to_owned()),
            Setting::Staging if !is_one_of(value, &[AUTO, PLAIN]) => return Err("auto or plain"),
            Setting::Staging => self.plain_staging = is_one_of(value, &[PLAIN]),
            Setting::InputTimes if !is_one_of(value, &[AUTO, UNIFORM]) => {
                return Err("auto or uniform");
            }
            Setting::InputTimes => self.uniform_times = is_one_of(value, &[UNIFORM]),
            Setting::Reuse if is_one_of(value, &["off"]) => self.forbids_reuse = true,
            Setting::Reuse if is_one_of(value, &[AUTO]) => self.forbids_reuse = false,
            Setting::Reuse => return Err("auto or off"),
            Setting::Cpus => {
                self.limit.millicpus = positive(millicpus(value)?)?;
                self.estimate.millicpus = self.limit.millicpus;
            }
            Setting::Memory => {
                self.limit.memory_bytes = positive(bytes(value)?)?;
                self.estimate.memory_bytes = self.limit.memory_bytes;
            }
            Setting::CpuLimit => self.limit.millicpus = millicpus(value)?,
            Setting::MemoryLimit => self.limit.memory_bytes = bytes(value)?,
            Setting::SharedMemory => self.set_shared_memory(bytes(value)?)?,
            // Docker reads `64mb` as `64m`, a power of 1,024.
            Setting::DockerSharedMemory => {
                let value = value.trim();
                self.set_shared_memory(bytes(value.strip_suffix(['b', 'B']).unwrap_or(value))?)?;
            }
            Setting::DefaultTimeout => {
                let timeout =
                    decimal::duration(value).ok_or("a duration like 90s, 5min or 1h30m")?;
                self.default_timeout = Some(timeout).filter(|timeout| !timeout.is_zero());
            }
            Setting::TerminationGrace => {
                let grace = decimal::duration(value).ok_or("a duration like 5s")?;
                self.termination_grace = Some(grace.min(MAX_TERMINATION_GRACE));
            }
            Setting::Image => self.image = Some(value.trim().to_owned()),
            Setting::User => self.user = Some(value.trim().to_owned()),
            Setting::RootUser => self.user = Some("0:0".to_owned()),
            Setting::Entrypoint if is_one_of(value, TRUE) => self.uses_entrypoint = true,
            Setting::Entrypoint if is_one_of(value, FALSE) => self.uses_entrypoint = false,
            Setting::Entrypoint => return Err("true or false"),
            // `parse` sets `uses_docker`, because one value of `dockerRuntime` counts too.
            Setting::Docker => {}
            Setting::DockerTcp => self.uses_docker_tcp = !is_one_of(value, FALSE),
            Setting::Secrets => self.secret_names = secrets::parse_names(value)?,
            Setting::Devices => self.add_devices(value, Sharing::Shared)?,
            Setting::ExclusiveDevices => self.add_devices(value, Sharing::Exclusive)?,
        }
        Ok(())
    }

    fn add_devices(&mut self, list: &str, sharing: Sharing) -> Result<(), Expected> {
        for path in list.split(',').map(str::trim).filter(|path| !path.is_empty()) {
            if !path.starts_with("/dev/") {
                return Err("paths like /dev/kvm, separated by commas");
            }
            self.devices.insert(path.to_owned(), sharing);
        }
        Ok(())
    }

    /// The memory limit is already set, because it comes earlier in the table.
    fn set_shared_memory(&mut self, bytes: u64) -> Result<(), Expected> {
        if self.limit.memory_bytes > 0 && bytes > self.limit.memory_bytes {
            return Err("at most the action's memory, or raise the property memory");
        }
        self.shared_memory_bytes = Some(positive(bytes)?);
        Ok(())
    }

    fn reserve(&mut self, estimate: Estimate, value: &str) -> Result<(), Expected> {
        match estimate {
            Estimate::Cpus => self.estimate.millicpus = millicpus(value)?,
            Estimate::Memory => self.estimate.memory_bytes = bytes(value)?,
            Estimate::MemoryKib => {
                let bytes = rounded_up(decimal::scaled(value.trim(), 1 << 10), MAX_MEMORY_BYTES);
                self.estimate.memory_bytes = bytes.ok_or("a number of KiB")?;
            }
            // Bazel's "MB" has 2^20 bytes.
            Estimate::MemoryMib => {
                let bytes = rounded_up(decimal::scaled(value.trim(), 1 << 20), MAX_MEMORY_BYTES);
                self.estimate.memory_bytes = bytes.ok_or("a number of MB, without a unit")?;
            }
            Estimate::ComputeUnits => {
                let millicpus = millicpus(value)?;
                let memory_bytes = millicpus * COMPUTE_UNIT_BYTES_PER_MILLICPU;
                self.estimate = Resources { millicpus, memory_bytes };
            }
        }
        Ok(())
    }
}

fn invalid(name: &'static str, value: &str, expected: Expected) -> InvalidProperty {
    let value = redacted(name, value);
    let value = &value[..value.floor_char_boundary(MAX_QUOTED_BYTES)];
    InvalidProperty { name, what: format!("{value:?} is not accepted: use {expected}") }
}

fn millicpus(value: &str) -> Result<u64, Expected> {
    let value = value.trim();
    let (number, unit) = value.strip_suffix('m').map_or((value, 1000), |number| (number, 1));
    rounded_up(decimal::scaled(number, unit), MAX_MILLICPUS).ok_or("a number like 2, 0.5 or 500m")
}

fn bytes(value: &str) -> Result<u64, Expected> {
    rounded_up(decimal::bytes(value), MAX_MEMORY_BYTES)
        .ok_or("a size like 2GiB, 512M or a number of bytes")
}

fn rounded_up(amount: Option<Scaled>, max: u64) -> Option<u64> {
    u64::try_from(amount?.ceil()).ok().filter(|amount| *amount <= max)
}

const fn positive(amount: u64) -> Result<u64, Expected> {
    if amount > 0 { Ok(amount) } else { Err("more than 0") }
}
