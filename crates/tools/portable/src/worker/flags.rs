//! The flags of `bbb worker`, and the parsers of their values. Flags that a node has too keep the
//! node's spelling.

use std::{env::consts, path::PathBuf, time::Duration};

use anyhow::ensure;
use bbb_client::ServerArgs;
use bbb_platform::{decimal, forbids_network, implied_offers, parse_pool};
use bbb_process_sandbox::Xcodes;
use bbb_scheduler::{MAX_SLOTS, Platform};

use super::{machine, name};

const OS_FAMILY: &str = "OSFamily";
const MIN_CACHE_BYTES: u64 = 1 << 20;

/// Ten years. Longer durations could overflow a deadline.
const MAX_DURATION: Duration = Duration::from_secs(3_650 * 86_400);

#[derive(Debug, clap::Args)]
#[command(rename_all = "snake_case")]
#[group(id = "worker")]
pub(crate) struct Args {
    #[command(flatten)]
    pub(super) server: ServerArgs,
    /// Must be none, which accepts that actions can do whatever this user can
    #[arg(long, value_name = "KIND", value_parser = sandbox)]
    pub(super) sandbox: Option<NoSandbox>,
    /// Actions that this worker runs at once [default: one for each core]
    #[arg(long, value_name = "N", value_parser = slots)]
    pub(super) worker_slots: Option<u32>,
    /// Folder for the local cache and for running actions [default: under the user's cache folder]
    #[arg(long, value_name = "DIR")]
    pub(super) cache_dir: Option<PathBuf>,
    /// Limit for everything in --cache_dir
    #[arg(long, value_name = "SIZE", default_value = "20GiB", value_parser = size)]
    pub(super) cache_size: u64,
    /// Platform property that this worker offers, repeatable; an empty value removes a default
    /// [default: OSFamily and Arch of the host]
    #[arg(long, value_name = "NAME=VALUE", value_parser = property)]
    platform: Vec<(String, String)>,
    /// Take only actions whose platform property Pool has this value, repeatable [default: none]
    #[arg(long, value_name = "NAME", value_parser = parse_pool)]
    pool: Vec<String>,
    /// Name of the worker in results, logs and the web UI [default: the host name and a random
    /// suffix, which --cache_dir remembers until the next boot]
    #[arg(long, value_name = "NAME", value_parser = name::parse)]
    pub(super) node_name: Option<String>,
    /// Graceful shutdown on SIGTERM: how long running actions and uploads may finish
    #[arg(long, value_name = "DURATION", default_value = "25s", value_parser = duration)]
    pub(super) drain_timeout: Duration,
    /// Stage programs and libraries as hard links to copies that earlier actions have used, which
    /// macOS need not scan again
    #[arg(long)]
    pub(super) hard_link_tools: bool,
    /// Folder with the copies of Xcode, or with links to them
    #[arg(long, value_name = "DIR", default_value = "/Applications")]
    xcode_dir: PathBuf,
    /// panic, fatal, error, warn, info, debug or trace, and filters target=level
    #[arg(long, value_name = "LEVEL,...", default_value = "info", value_parser = log_filter)]
    pub(super) loglevel: String,
    /// Check this machine with a few actions, without a server
    #[arg(long)]
    pub(super) self_test: bool,
}

/// The only value of `--sandbox`.
#[derive(Clone, Copy, Debug)]
pub(super) struct NoSandbox;

impl Args {
    /// The given properties, and those of the host that they do not replace.
    pub(super) fn offered(&self) -> anyhow::Result<Platform> {
        let given = offered(&self.platform, consts::OS, consts::ARCH)?;
        Ok(given.with(implied_offers(given.iter(), &self.pool)))
    }

    pub(super) fn xcodes(&self) -> Xcodes {
        let folder =
            std::path::absolute(&self.xcode_dir).unwrap_or_else(|_| self.xcode_dir.clone());
        Xcodes::new(folder, machine::xcrun().unwrap_or_else(|| "xcrun".into()))
    }
}

fn offered(given: &[(String, String)], os: &str, arch: &str) -> anyhow::Result<Platform> {
    let is_given = |name: &str| given.iter().any(|(known, _)| known.eq_ignore_ascii_case(name));
    let host = [(OS_FAMILY, os), ("Arch", arch)].into_iter().filter(|(name, _)| !is_given(name));
    let given = given.iter().filter(|(_, value)| !value.is_empty()).cloned();
    let platform: Platform =
        given.chain(host.map(|(name, value)| (name.into(), value.into()))).collect();
    // The scheduler relies on `OSFamily` to keep Linux actions away from this worker.
    ensure!(
        os == "linux"
            || (platform.satisfies((OS_FAMILY, os)) && !platform.satisfies((OS_FAMILY, "linux"))),
        "--platform: this worker must offer {OS_FAMILY}={os}, or it would get actions for Linux"
    );
    Ok(platform)
}

fn sandbox(text: &str) -> Result<NoSandbox, &'static str> {
    let is_none = text.trim().eq_ignore_ascii_case("none");
    is_none.then_some(NoSandbox).ok_or("use none; on Linux, `buildbuildbuild worker` has a sandbox")
}

fn slots(text: &str) -> Result<u32, String> {
    let count = text.trim().parse().ok().filter(|count| (1..=MAX_SLOTS).contains(count));
    count.ok_or_else(|| format!("use a number from 1 to {MAX_SLOTS}"))
}

fn size(text: &str) -> Result<u64, &'static str> {
    let bytes = decimal::bytes(text).and_then(|bytes| u64::try_from(bytes.floor()).ok());
    bytes
        .filter(|bytes| *bytes >= MIN_CACHE_BYTES)
        .ok_or("use a size of at least 1MiB, like 8GiB or 500MB")
}

fn duration(text: &str) -> Result<Duration, &'static str> {
    let parsed = decimal::duration(text).filter(|duration| *duration <= MAX_DURATION);
    parsed.ok_or("use a duration, like 300s, 5min, 1h30m or 2w")
}

fn property(text: &str) -> Result<(String, String), &'static str> {
    let pair = text.split_once('=').map(|(name, value)| (name.trim(), value.trim()));
    let (name, value) = pair.filter(|(name, _)| !name.is_empty()).ok_or("use name=value")?;
    if forbids_network(name, value) != Ok(false) {
        return Err("without a sandbox, every action has the network");
    }
    Ok((name.to_owned(), value.to_owned()))
}

/// Translates `--loglevel` to `tracing` directives.
fn log_filter(text: &str) -> Result<String, &'static str> {
    // A later directive replaces an earlier one for the same target.
    let mut directives = vec!["info".to_owned()];
    for directive in text.split(',').map(str::trim) {
        let (target, level) = directive.split_at(directive.find('=').map_or(0, |at| at + 1));
        let level = level.to_ascii_lowercase();
        match level.as_str() {
            "panic" | "fatal" => directives.push(format!("{target}error")),
            "warning" => directives.push(format!("{target}warn")),
            "error" | "warn" | "info" | "debug" | "trace" => {
                directives.push(format!("{target}{level}"));
            }
            _ => {
                return Err("use panic, fatal, error, warn, info, debug or trace, or target=level");
            }
        }
    }
    Ok(directives.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mac_offers_its_system_and_architecture_and_cannot_pass_for_linux() {
        let mac = |given: &[&str]| {
            let given: Vec<_> = given.iter().map(|text| property(text).unwrap()).collect();
            offered(&given, "macos", "aarch64")
        };
        for given in [&[][..], &["osfamily=Darwin", "Pool=ios"]] {
            let platform = mac(given).unwrap();
            assert!(
                platform.satisfies(("OSFamily", "Darwin")) && platform.satisfies(("Arch", "arm64"))
            );
            assert_eq!(platform.iter().count(), 2 + given.len() / 2);
        }
        assert!(!mac(&["Arch="]).unwrap().satisfies(("Arch", "arm64")));
        for given in [&["OSFamily="][..], &["OSFamily=macos", "OSFamily=Linux"]] {
            assert!(mac(given).is_err(), "{given:?}");
        }
    }

    #[test]
    fn log_levels_are_those_of_a_node() {
        assert_eq!(log_filter("Fatal, bbb_disk=DEBUG").unwrap(), "info,error,bbb_disk=debug");
        assert_eq!(log_filter("warning").unwrap(), "info,warn");
    }
}
