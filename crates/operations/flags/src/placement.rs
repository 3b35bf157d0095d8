//! Parses the flags that steer actions and cache traffic to or from this machine: `--zone`,
//! `--preemptible` and `--pool`.

use bbb_platform::parse_pool;

use super::{
    error::FlagError,
    raw::Flags,
    values::{parse_boolean, parse_name},
};

/// What other nodes and the scheduler should know about this machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementFlags {
    /// The availability zone; empty for none.
    pub zone: String,
    /// Whether the machine may be taken away at any time.
    pub is_preemptible: bool,
    /// The only pools whose actions its worker takes; empty for no restriction.
    pub pools: Vec<String>,
}

impl PlacementFlags {
    pub(super) fn parse(flags: &Flags) -> Result<Self, FlagError> {
        let zone = flags.zone.as_deref().map(|zone| parse_name("zone", zone.trim())).transpose()?;
        let pool = |text: &String| {
            parse_pool(text).map_err(|advice| FlagError::value("pool", text, advice))
        };
        Ok(Self {
            pools: flags.pool.iter().map(pool).collect::<Result<_, _>>()?,
            zone: zone.unwrap_or_default().to_ascii_lowercase(),
            is_preemptible: parse_boolean("preemptible", flags.preemptible.as_deref(), false)?,
        })
    }
}
