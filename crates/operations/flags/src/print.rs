//! `--print_config`: the settings in the format of `--config`, with their origins and without
//! secrets.

use bbb_bucket::{BucketLocation, CloudVariable};
use bbb_platform::decimal::format_bytes;
use bbb_sandbox::Mode;
use clap::CommandFactory as _;

use super::{
    machine::Machine,
    raw::Flags,
    settings::Settings,
    sources::RawSetting,
    spec,
    subcommand::{Subcommand, WORKER_FLAGS},
    units::format_duration,
};

const HIDDEN: &str = "<hidden>";

/// The text that `--print_config` prints.
pub fn describe(flags: &Flags, settings: &Settings, machine: &Machine) -> String {
    let sources = &flags.sources;
    let effective_value =
        |name: &str| effective_value(name, settings, machine).map(|it| without_secret(name, &it));
    let mut lines = Vec::new();
    for RawSetting { name, value, origin } in &sources.flag_values {
        // These two flags do not belong in a `--config` file, so they are printed as comments.
        let comment = if ["config", "print_config"].contains(&&**name) { "# " } else { "" };
        lines.push(format!("# From {origin}:\n{comment}{name}={}", without_secret(name, value)));
        let is_relative = name == "cache_dir" && !value.starts_with('/');
        if is_relative || value.contains("{{") || value.ends_with('%') {
            lines.extend(effective_value(name).map(|value| format!("# In force: {value}")));
        }
    }
    for RawSetting { name, value, origin } in &sources.library_variables {
        lines.push(format!("# From {origin}:\n{name}={}", without_secret(name, value)));
    }
    let is_worker = matches!(flags.subcommand, Some(Subcommand::Worker(_)));
    let mut defaults = vec!["\n# Defaults:".to_owned()];
    for flag in spec::flags_of(&Flags::command()) {
        let name = &*flag.name;
        if sources.find(name).is_some() || is_worker && !WORKER_FLAGS.contains(&name) {
            continue;
        }
        let is_from_aws = name == "endpoint" || name == "region" && machine.aws_region.is_some();
        match effective_value(name) {
            Some(value) if is_from_aws => {
                lines.push(format!("# From the AWS variables or profile:\n{name}={value}"));
            }
            value => defaults.push(format!("# {name}: {}", value.unwrap_or(flag.default))),
        }
    }
    lines.extend(defaults);
    lines.extend(settings.notes().iter().map(|note| format!("\n# Note: {note}")));
    lines.join("\n") + "\n"
}

/// The value of a flag that depends on the machine or on other flags. `None` if the default in
/// `--help` applies.
fn effective_value(flag: &str, settings: &Settings, machine: &Machine) -> Option<String> {
    let cluster = settings.cluster.as_ref();
    let s3 = settings.bucket.as_ref().filter(|it| matches!(it.location, BucketLocation::S3 { .. }));
    let list =
        |items: Vec<String>| if items.is_empty() { "none".to_owned() } else { items.join(", ") };
    Some(match flag {
        "listen" => settings.listen.ip().to_string(),
        "worker_slots" if settings.has_auto_slots => "auto".to_owned(),
        "sandbox" if settings.sandbox == Mode::Namespaces => "namespaces".to_owned(),
        "cache_dir" => settings.cache_dir.display().to_string(),
        "cache_size" => format_bytes(settings.cache_size_bytes),
        "memory" => format_bytes(settings.memory_bytes),
        "region" => s3?.region.clone(),
        "endpoint" => s3?.endpoint.clone().or_else(|| machine.aws_endpoint.clone())?,
        "node_name" => settings.default_name.as_ref().filter(|it| it.is_remembered)?.name.clone(),
        "bind_host" | "advertise_host" | "advertise_port" | "autojoin_udp" if cluster.is_none() => {
            "not used, because the node is in no cluster".to_owned()
        }
        "bind_host" => cluster?.bind.ip().to_string(),
        "advertise_host" => cluster?.advertise_host.to_string(),
        "advertise_port" => cluster?.advertised_gossip(cluster?.bind).port().to_string(),
        "autojoin_udp" => list(cluster?.autojoin_udp.iter().map(ToString::to_string).collect()),
        "platform" => {
            let redacted = |(name, value): &(String, String)| {
                format!("{name}={}", bbb_platform::redacted(name, value))
            };
            list(settings.platform.iter().map(redacted).collect())
        }
        "action_timeout" => {
            format_duration(settings.action_timeout.min(settings.max_action_timeout))
        }
        "max_action_timeout" => format_duration(settings.max_action_timeout),
        "recheck_every" => settings.access.recheck_every.to_string(),
        _ => return None,
    })
}

/// Of the `AWS_` variables, only those are shown that are known to hold no secret.
fn is_secret_variable(name: &str) -> bool {
    if let Some((_, kind)) = CloudVariable::named(name) {
        return kind.is_secret();
    }
    let endings = ["_REGION", "_PROFILE", "_FILE", "_BUNDLE", "_ARN", "_DISABLED"];
    name.starts_with("AWS_")
        && !name.contains("ENDPOINT")
        && !endings.iter().any(|ending| name.ends_with(ending))
}

/// The value of a flag as it may be shown.
pub fn without_secret(flag: &str, value: &str) -> String {
    match (flag, value.split_once('=')) {
        // A pattern to redact may be the secret itself.
        ("secret_key" | "webhook" | "redact", _) => HIDDEN.to_owned(),
        _ if is_secret_variable(flag) => HIDDEN.to_owned(),
        // The user has put the JSON key itself where its path belongs.
        ("GOOGLE_APPLICATION_CREDENTIALS", _) if value.contains("private_key") => HIDDEN.to_owned(),
        ("required_header" | "read_only_header" | "otlp_header", Some((name, _))) => {
            format!("{name}={HIDDEN}")
        }
        // The rule for URLs below would mistake `name@sha256:...` for `user:password@host`.
        ("default_image", _) => bbb_platform::redacted("", value).to_owned(),
        ("platform", Some((name, value))) => {
            format!("{name}={}", bbb_platform::redacted(name, value))
        }
        _ => match (value.split_once("://"), value.rsplit_once('@')) {
            (Some((scheme, _)), Some((_, host))) => format!("{scheme}://{HIDDEN}@{host}"),
            // A proxy's address needs no scheme.
            (None, Some((_, host))) if flag.to_lowercase().ends_with("_proxy") => {
                format!("{HIDDEN}@{host}")
            }
            _ => value.to_owned(),
        },
    }
}
