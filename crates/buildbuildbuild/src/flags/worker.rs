//! Resolves the settings of `buildbuildbuild worker`, an external worker. It accepts only a subset
//! of a node's flags, and defaults to automatic slots and a mandatory sandbox.

use super::{error::FlagError, machine::Machine, raw::Flags, settings::Settings, sources::Origin};

const WORKER_FLAGS: [&str; 26] = [
    "cache_dir",
    "cache_size",
    "config",
    "default_image",
    "download_concurrency",
    "drain_timeout",
    "hard_link_inputs",
    "image_folder",
    "log_format",
    "loglevel",
    "memory",
    "no_cleanup_execroot",
    "node_name",
    "persistent_workers",
    "platform",
    "pool",
    "preemptible",
    "print_config",
    "sandbox",
    "sandbox_cache",
    "sandbox_device",
    "sandbox_folder",
    "sandbox_nested_namespaces",
    "sandbox_containers",
    "sandbox_network",
    "worker_slots",
];

/// The end of `worker --help`.
pub(super) fn help() -> String {
    let flags = WORKER_FLAGS.map(|name| format!("--{name}")).join(", ");
    format!(
        "A worker also takes these flags, which buildbuildbuild --help describes: {flags}. \
         Its defaults are --worker_slots=auto and --sandbox=namespaces.\n\n\
         Example:\n  BBB_TOKEN=… buildbuildbuild worker --server=grpcs://HOST --pool=gpu"
    )
}

impl Settings {
    /// Resolves the flags of an external worker.
    ///
    /// # Errors
    /// As [`Settings::resolve`], and for a flag that only a node has.
    pub fn resolve_for_worker(flags: &Flags, machine: &Machine) -> Result<Self, FlagError> {
        if let Some(other) =
            flags.sources.flag_values.iter().find(|it| !WORKER_FLAGS.contains(&&*it.name))
        {
            let origin = match &other.origin {
                Origin::CommandLine => String::new(),
                origin => format!(" of {origin}"),
            };
            let name = &other.name;
            return Err(FlagError::Contradiction(format!(
                "--{name} is for a node, not for an external worker: leave it out{origin}"
            )));
        }
        let mut flags = flags.clone();
        flags.worker_slots.get_or_insert_with(|| "auto".to_owned());
        // Without a sandbox, a worker takes actions only if its operator says so.
        if flags.sandbox.as_deref().is_none_or(|choice| choice.trim().eq_ignore_ascii_case("auto"))
        {
            flags.sandbox = Some("namespaces".to_owned());
        }
        // An external worker binds no port, so it needs no private address.
        flags.listen = Some("127.0.0.1".to_owned());
        let settings = Self::resolve(&flags, machine)?;
        if settings.worker_slots == 0 {
            return Err(FlagError::value("worker_slots", "0", "a worker needs at least one slot"));
        }
        Ok(settings)
    }
}
