//! The parsers that clap calls for the values of flags, and the types of those values.
//!
//! An invalid value yields a [`Refusal`] with advice. `argv` adds the flag's name and the value.

use std::{fmt::Display, ops::RangeInclusive, str::FromStr, time::Duration};

use bbb_bucket::MIN_EXPIRE_AFTER;
use bbb_build_events::SecretPattern;
use bbb_membership::{HostPort, JoinList};
use bbb_platform::decimal::{self, format_bytes};
use clap::{Arg, ArgAction};
use reqwest::Url;

use super::{error::FlagError, units};

/// Longest name of a node or cluster, in bytes.
const MAX_NAME: usize = 100;
/// Ten years. Longer durations could overflow a deadline.
const MAX_DURATION: Duration = Duration::from_hours(3_650 * 24);
const MIN_BUCKET_BYTES: u64 = 1 << 20;
pub(crate) const MAX_WORKER_SLOTS: usize = 4_096;

/// Why a value is invalid.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{advice}")]
pub(crate) struct Refusal {
    pub(crate) advice: String,
    /// Whether the message must leave the value out.
    pub(crate) is_secret: bool,
}

impl Refusal {
    pub(crate) fn new(advice: impl Display) -> Self {
        Self { advice: advice.to_string(), is_secret: false }
    }

    pub(crate) fn of_secret(advice: impl Display) -> Self {
        Self { is_secret: true, ..Self::new(advice) }
    }
}

/// The value of `--worker_slots`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slots {
    /// The number follows the load of the machine.
    Auto,
    /// This many.
    Fixed(usize),
}

/// The value of `--sandbox_network`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SandboxNetwork {
    /// Only for actions that ask for it.
    Off,
    /// The host's network and ports.
    Host,
    /// The network, with ports of the action's own.
    Bridge,
}

/// How log lines are written (`--log_format`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable lines.
    Text,
    /// One JSON object a line.
    Json,
}

/// Who may open the web UI (`--pages`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WebUiMode {
    /// Protected like the API.
    Auto,
    /// Readable without the required header.
    Open,
    /// Not served.
    Off,
}

/// A webhook's URL. It is the only credential that the webhook asks for, so it is never shown.
#[derive(Clone, PartialEq, Eq)]
pub struct WebhookUrl(pub Url);

impl std::fmt::Debug for WebhookUrl {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("WebhookUrl(..)")
    }
}

/// Adds a method to the attributes of flags.
pub(crate) trait BooleanFlag {
    /// Makes a flag that may stand alone, or have a value such as `=false`.
    fn boolean(self, default: bool) -> Self;
}

impl BooleanFlag for Arg {
    fn boolean(self, default: bool) -> Self {
        let parse = |text: &str| units::parse_bool(text).ok_or(Refusal::new("use true or false"));
        self.value_name("BOOL")
            .action(ArgAction::Set)
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .default_value(if default { "true" } else { "false" })
            .value_parser(parse)
    }
}

/// For a type whose own error is the advice.
pub(crate) fn parsed<T: FromStr<Err: Display>>(text: &str) -> Result<T, Refusal> {
    text.parse().map_err(Refusal::new)
}

pub(crate) fn port(min: u16) -> impl Fn(&str) -> Result<u16, Refusal> + Clone {
    move |text| {
        let port = text.parse().ok().filter(|port| *port >= min && !text.starts_with('+'));
        port.ok_or_else(|| Refusal::new(format!("use a port from {min} to 65535")))
    }
}

pub(crate) fn count(
    range: RangeInclusive<usize>,
) -> impl Fn(&str) -> Result<usize, Refusal> + Clone {
    move |text| {
        let count = text.parse().ok().filter(|count| range.contains(count));
        let advice = || format!("use a number from {} to {}", range.start(), range.end());
        count.ok_or_else(|| Refusal::new(advice()))
    }
}

pub(crate) fn choice<T: Copy + Sync>(
    choices: &'static [(&'static str, T)],
) -> impl Fn(&str) -> Result<T, Refusal> + Clone {
    move |text| {
        let found = choices.iter().find(|(name, _)| name.eq_ignore_ascii_case(text.trim()));
        found.map(|(_, choice)| *choice).ok_or_else(|| {
            let names: Vec<_> = choices.iter().map(|(name, _)| *name).collect();
            Refusal::new(format!("use {}", names.join(" or ")))
        })
    }
}

pub(crate) fn slots(text: &str) -> Result<Slots, Refusal> {
    if text.trim().eq_ignore_ascii_case("auto") {
        return Ok(Slots::Auto);
    }
    let count = count(0..=MAX_WORKER_SLOTS)(text);
    count.map(Slots::Fixed).map_err(|refusal| Refusal::new(format!("{refusal}, or auto")))
}

pub(crate) fn sandbox_network(text: &str) -> Result<SandboxNetwork, Refusal> {
    match units::parse_bool(text) {
        Some(true) => Ok(SandboxNetwork::Host),
        Some(false) => Ok(SandboxNetwork::Off),
        None if text.trim().eq_ignore_ascii_case("bridge") => Ok(SandboxNetwork::Bridge),
        None => Err(Refusal::new("use bridge, true or false")),
    }
}

const DURATION_EXAMPLES: &str = "like 300s, 5min, 1h30m, 2w or 6months";

pub(crate) fn duration(text: &str) -> Result<Duration, Refusal> {
    let duration = decimal::duration(text).filter(|duration| *duration <= MAX_DURATION);
    duration.ok_or_else(|| Refusal::new(format!("use a duration, {DURATION_EXAMPLES}")))
}

pub(crate) fn positive_duration(text: &str) -> Result<Duration, Refusal> {
    let duration = duration(text).ok().filter(|duration| !duration.is_zero());
    duration.ok_or_else(|| Refusal::new(format!("use a duration more than 0, {DURATION_EXAMPLES}")))
}

pub(crate) fn name(text: &str) -> Result<String, Refusal> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if text.is_empty() || text.len() > MAX_NAME || !text.chars().all(is_valid) {
        return Err(Refusal::new(format!("use up to {MAX_NAME} letters, digits, -, _ and .")));
    }
    Ok(text.to_owned())
}

/// Refuses an empty value.
pub(crate) fn text(advice: &'static str) -> impl Fn(&str) -> Result<String, Refusal> + Clone {
    move |text| if text.trim().is_empty() { Err(Refusal::new(advice)) } else { Ok(text.to_owned()) }
}

fn http_url(text: &str) -> Option<Url> {
    Url::parse(text.trim()).ok().filter(|url| ["http", "https"].contains(&url.scheme()))
}

pub(crate) fn zone(text: &str) -> Result<String, Refusal> {
    name(&text.trim().to_ascii_lowercase())
}

pub(crate) fn pool(text: &str) -> Result<String, Refusal> {
    bbb_platform::parse_pool(text).map_err(Refusal::new)
}

pub(crate) fn endpoint(text: &str) -> Result<String, Refusal> {
    let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    if rest.is_none_or(str::is_empty) {
        return Err(Refusal::new("use a URL, like https://s3.example.org"));
    }
    Ok(text.to_owned())
}

pub(crate) fn expiry(text: &str) -> Result<Duration, Refusal> {
    let after = positive_duration(text)?;
    if after < MIN_EXPIRE_AFTER {
        let min = units::format_duration(MIN_EXPIRE_AFTER);
        return Err(Refusal::new(format!("use at least {min}, like 30d")));
    }
    Ok(after)
}

pub(crate) fn bucket_size(text: &str) -> Result<u64, Refusal> {
    let bytes = units::parse_bytes(text).filter(|bytes| *bytes >= MIN_BUCKET_BYTES);
    bytes.ok_or_else(|| Refusal::new("use a size of at least 1MiB, like 2TB"))
}

pub(crate) fn join_list(list: &str) -> Result<Vec<HostPort>, Refusal> {
    let hosts: Vec<_> = list.split(',').map(str::trim).map(parsed).collect::<Result<_, _>>()?;
    JoinList::check(&hosts).map_err(Refusal::new)?;
    Ok(hosts)
}

/// The scheme, host and port, as a browser writes them in `Origin`.
pub(crate) fn origin(text: &str) -> Result<String, Refusal> {
    if let Some(url) = http_url(text) {
        let origin = url.origin().ascii_serialization();
        if format!("{origin}/") == url.as_str() {
            return Ok(origin);
        }
    }
    let advice = "use http:// or https:// and a host, without a path: https://builds.example.com";
    Err(Refusal::new(advice))
}

/// Appends the path of traces, as OpenTelemetry's SDKs do with a base URL.
pub(crate) fn traces_url(text: &str) -> Result<Url, Refusal> {
    const PATH: &str = "/v1/traces";
    let advice = "use the URL of a collector's OTLP/HTTP port, like http://collector:4318";
    let mut url = http_url(text).ok_or_else(|| Refusal::new(advice))?;
    let base = url.path().trim_end_matches('/').trim_end_matches(PATH).to_owned();
    url.set_path(&(base + PATH));
    Ok(url)
}

pub(crate) fn webhook(text: &str) -> Result<WebhookUrl, Refusal> {
    let advice = "use the URL of an incoming webhook, like https://hooks.slack.com/services/...";
    http_url(text).map(WebhookUrl).ok_or_else(|| Refusal::of_secret(advice))
}

pub(crate) fn secret_pattern(text: &str) -> Result<SecretPattern, Refusal> {
    text.parse().map_err(|error: String| {
        // The lines before the last repeat the pattern.
        let cause = error.lines().last().unwrap_or("").trim_start_matches("error: ");
        Refusal::new(format!("{cause}; use a regular expression, like 'sk-\\w+'"))
    })
}

/// Names of variables or their starts, separated by commas.
pub(crate) fn variable_names(list: &str) -> Result<Vec<String>, Refusal> {
    let names = Vec::from_iter(list.split(',').map(|name| name.trim().to_owned()));
    for name in &names {
        let start = name.strip_suffix('*').unwrap_or(name);
        if name.is_empty() || start.contains(['=', '*', ' ', '$']) {
            let advice = "use the name of a variable, like CFLAGS, or its start, like 'MY_*'";
            return Err(Refusal::new(advice));
        }
    }
    Ok(names)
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
pub(crate) fn header(text: &str) -> Result<RequiredHeader, Refusal> {
    let refused = |advice: &str| Err(Refusal::of_secret(advice));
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
pub(crate) fn log_filter(text: &str) -> Result<String, Refusal> {
    let refused =
        || Refusal::new("use panic, fatal, error, warn, info, debug or trace, or target=level");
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
            "warn" | "warning" => "warn",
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
