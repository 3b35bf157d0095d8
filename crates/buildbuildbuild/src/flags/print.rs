//! `--print_config`: the settings in the format of `--config`, with their origins and without secrets.

use clap::CommandFactory as _;

use super::{Flags, Settings, format_bytes, known, sources::Given};

const HIDDEN: &str = "<hidden>";

/// The text that `--print_config` prints.
pub fn describe(flags: &Flags, settings: &Settings) -> String {
    let sources = &flags.sources;
    let mut lines = Vec::new();
    for Given { name, value, origin } in &sources.given {
        // A file cannot contain these two.
        let comment = if ["config", "print_config"].contains(&&**name) { "# " } else { "" };
        lines.push(format!("# From {origin}:\n{comment}{name}={}", without_secret(name, value)));
    }
    lines.push("\n# Defaults:".to_owned());
    for flag in known::flags_of(&Flags::command()) {
        let value = match &*flag.name {
            name if sources.find(name).is_some() => continue,
            "listen" => settings.listen.ip().to_string(),
            "cache_dir" => settings.cache_dir.display().to_string(),
            "cache_size" => format_bytes(settings.cache_size_bytes),
            "memory" => format_bytes(settings.memory_bytes),
            _ => flag.default,
        };
        lines.push(format!("# {}: {value}", flag.name));
    }
    lines.extend(settings.notes().iter().map(|note| format!("\n# Note: {note}")));
    lines.join("\n") + "\n"
}

/// The value of a flag as it may be shown.
pub(crate) fn without_secret(flag: &str, value: &str) -> String {
    match (flag, value.split_once('=')) {
        // A pattern to redact may be the secret itself.
        ("secret_key" | "redact", _) => HIDDEN.to_owned(),
        ("required_header" | "read_only_header" | "otlp_header", Some((name, _))) => {
            format!("{name}={HIDDEN}")
        }
        ("platform", Some((name, value))) => {
            format!("{name}={}", bbb_platform::redacted(name, value))
        }
        _ => match value.split_once("://").zip(value.rsplit_once('@')) {
            Some(((scheme, _), (_, host))) => format!("{scheme}://{HIDDEN}@{host}"),
            None => value.to_owned(),
        },
    }
}
