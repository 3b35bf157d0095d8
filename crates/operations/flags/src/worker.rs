//! Resolves the settings of `buildbuildbuild worker`, an external worker. It accepts only a subset
//! of a node's flags, and defaults to automatic slots and a mandatory sandbox.

use bbb_sandbox::Mode;

use super::{
    error::FlagError, machine::Machine, raw::Flags, settings::Settings, sources::Origin,
    subcommand::WORKER_FLAGS, values::Slots,
};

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
        flags.worker_slots.get_or_insert(Slots::Auto);
        // Without a sandbox, a worker takes actions only if its operator says so.
        if flags.sandbox == Mode::Auto {
            flags.sandbox = Mode::Namespaces;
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
