//! Parses `--fetch_allow` and `--fetch_only`, the allowlists of hosts from which the Remote Asset
//! API may download.

use bbb_assets::HostPattern;

use super::{error::FlagError, raw::Flags};

/// The origins that assets may be fetched from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FetchFlags {
    /// Origins allowed even if they are non-public or part of the cluster.
    pub allow: Vec<HostPattern>,
    /// The other allowed origins. If empty, every public host is allowed.
    pub only: Vec<HostPattern>,
}

impl FetchFlags {
    /// Parses both flags.
    ///
    /// # Errors
    /// If a value is not a host, host and port, address or network.
    pub(super) fn parse(flags: &Flags) -> Result<Self, FlagError> {
        Ok(Self {
            allow: host_patterns("fetch_allow", &flags.fetch_allow)?,
            only: host_patterns("fetch_only", &flags.fetch_only)?,
        })
    }
}

fn host_patterns(flag: &'static str, texts: &[String]) -> Result<Vec<HostPattern>, FlagError> {
    let parse = |text: &String| {
        text.parse::<HostPattern>().map_err(|error| FlagError::value(flag, text, error.to_string()))
    };
    texts.iter().map(parse).collect()
}
