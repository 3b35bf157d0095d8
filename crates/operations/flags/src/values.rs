//! Parsers for individual flag values.
//!
//! An invalid value yields a [`FlagError`] with the flag's name, the value and advice.

use std::time::Duration;

use bbb_platform::decimal::{self, format_bytes};

use super::{error::FlagError, units};

/// Longest name of a node or cluster, in bytes.
const MAX_NAME: usize = 100;

pub(crate) fn parse_port(flag: &'static str, text: &str, min: u16) -> Result<u16, FlagError> {
    let port = text.parse().ok().filter(|port| *port >= min && !text.starts_with('+'));
    port.ok_or_else(|| FlagError::value(flag, text, format!("use a port from {min} to 65535")))
}

pub(crate) fn parse_count(
    flag: &'static str,
    text: Option<&str>,
    default: usize,
    range: std::ops::RangeInclusive<usize>,
) -> Result<usize, FlagError> {
    let Some(text) = text else { return Ok(default) };
    let count = text.parse().ok().filter(|count| range.contains(count));
    let advice = || format!("use a number from {} to {}", range.start(), range.end());
    count.ok_or_else(|| FlagError::value(flag, text, advice()))
}

pub(crate) fn parse_boolean(
    flag: &'static str,
    text: Option<&str>,
    default: bool,
) -> Result<bool, FlagError> {
    let Some(text) = text else { return Ok(default) };
    units::parse_bool(text).ok_or_else(|| FlagError::value(flag, text, "use true or false"))
}

/// Whether a duration flag accepts 0.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Zero {
    Allowed,
    Refused,
}

pub(crate) fn parse_timeout(
    flag: &'static str,
    text: Option<&str>,
    default: Duration,
    zero: Zero,
) -> Result<Duration, FlagError> {
    /// Ten years. Longer durations could overflow a deadline.
    const MAX: Duration = Duration::from_secs(3_650 * 86_400);
    let Some(text) = text else { return Ok(default) };
    let allows_zero = zero == Zero::Allowed;
    let is_valid = |duration: &Duration| *duration <= MAX && (allows_zero || !duration.is_zero());
    let parsed = decimal::duration(text).filter(is_valid);
    let lower_bound = if allows_zero { "" } else { " more than 0" };
    let advice = format!("use a duration{lower_bound}, like 300s, 5min, 1h30m, 2w or 6months");
    parsed.ok_or_else(|| FlagError::value(flag, text, advice))
}

pub(crate) fn parse_choice<T: Copy>(
    flag: &'static str,
    text: Option<&str>,
    choices: &[(&str, T)],
    default: T,
) -> Result<T, FlagError> {
    let Some(text) = text else { return Ok(default) };
    let found = choices.iter().find(|(name, _)| name.eq_ignore_ascii_case(text.trim()));
    let names: Vec<_> = choices.iter().map(|(name, _)| *name).collect();
    found
        .map(|(_, choice)| *choice)
        .ok_or_else(|| FlagError::value(flag, text, format!("use {}", names.join(" or "))))
}

pub(crate) fn parse_name(flag: &'static str, text: &str) -> Result<String, FlagError> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if text.is_empty() || text.len() > MAX_NAME || !text.chars().all(is_valid) {
        let advice = format!("use up to {MAX_NAME} letters, digits, -, _ and .");
        return Err(FlagError::value(flag, text, advice));
    }
    Ok(text.to_owned())
}

/// A header with a secret value.
#[derive(Clone, PartialEq, Eq)]
pub struct RequiredHeader {
    /// In lower case.
    pub name: String,
    /// Visible ASCII; a secret.
    pub value: String,
}

/// Does not show the secret.
impl std::fmt::Debug for RequiredHeader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}=...", self.name)
    }
}

/// A header name by RFC 9110, that gRPC carries as text; its value is not shown when refused.
pub(crate) fn parse_header(flag: &'static str, text: &str) -> Result<RequiredHeader, FlagError> {
    let refused = |advice: &str| Err(FlagError::value(flag, "...", advice));
    let Some((name, value)) = text.split_once('=') else {
        return refused("use name=value");
    };
    let name = name.trim().to_ascii_lowercase();
    let token = |c: char| c.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~".contains(c);
    if name.is_empty() || !name.chars().all(token) {
        return refused("the name before = must be a valid header name, like x-build-key");
    }
    if name.ends_with("-bin")
        || name.starts_with("grpc-")
        || ["te", "content-type", "host"].contains(&name.as_str())
    {
        return refused("gRPC reserves this name: use another, like x-build-key");
    }
    if value.is_empty()
        || !value.chars().all(|c| c == ' ' || c.is_ascii_graphic())
        || value.trim() != value
    {
        return refused("the value after = must be visible ASCII, without spaces around it");
    }
    Ok(RequiredHeader { name, value: value.to_owned() })
}

/// Parses a size of at least `min` bytes, or a percentage of `whole`.
pub(crate) fn parse_size(
    flag: &'static str,
    text: &str,
    whole: u64,
    min: u64,
) -> Result<u64, FlagError> {
    let bytes = units::parse_share(text, whole).unwrap_or_else(|| units::parse_bytes(text));
    bytes.filter(|bytes| *bytes >= min).ok_or_else(|| {
        let min = format_bytes(min);
        let fault = match bytes {
            Some(bytes) => format!("this is only {}", format_bytes(bytes)),
            None => units::why_not_a_size(text),
        };
        let advice = format!("use a size of at least {min}, like 8GiB, 500MB or 25% ({fault})");
        FlagError::value(flag, text, advice)
    })
}

/// Merges the given properties over the defaults. An empty value removes a default.
pub(crate) fn platform(properties: &[String]) -> Result<Vec<(String, String)>, FlagError> {
    let mut offered = Vec::new();
    let mut names = Vec::new();
    for property in properties {
        let Some((name, value)) =
            property.split_once('=').filter(|(name, _)| !name.trim().is_empty())
        else {
            return Err(FlagError::value("platform", property, "use name=value"));
        };
        names.push(name.to_owned());
        if !value.is_empty() {
            offered.push((name.to_owned(), value.to_owned()));
        }
    }
    let host = [("OSFamily", std::env::consts::OS), ("Arch", std::env::consts::ARCH)];
    let defaults = host.into_iter().filter(|(name, _)| !names.iter().any(|other| other == name));
    offered.extend(defaults.map(|(name, value)| (name.to_owned(), value.to_owned())));
    offered.sort();
    offered.dedup();
    Ok(offered)
}

/// Translates Go log levels to `tracing` directives, both bare and as `target=level`.
pub(crate) fn parse_log_filter(text: &str) -> Result<String, FlagError> {
    let refused = || {
        FlagError::value(
            "loglevel",
            text,
            "use panic, fatal, error, warn, info, debug or trace, or target=level",
        )
    };
    // Counts the directives without a target.
    let mut bare = 0;
    let mut directives = Vec::new();
    for directive in text.split(',') {
        let (target, level) = match directive.trim().split_once('=') {
            Some((target, level)) => (Some(target), level),
            None => (None, directive.trim()),
        };
        let level = match level.to_ascii_lowercase().as_str() {
            "panic" | "fatal" | "error" => "error",
            "warn" => "warn",
            "info" => "info",
            "debug" => "debug",
            "trace" => "trace",
            _ => return Err(refused()),
        };
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || "_:".contains(c);
        match target {
            None => {
                bare += 1;
                directives.push(level.to_owned());
            }
            Some(target) if !target.is_empty() && target.chars().all(is_name_char) => {
                directives.push(format!("{target}={level}"));
            }
            Some(_) => return Err(refused()),
        }
    }
    if bare > 1 {
        return Err(refused());
    }
    // Targets without a directive stay at the default level.
    if bare == 0 {
        directives.insert(0, "info".to_owned());
    }
    Ok(directives.join(","))
}
