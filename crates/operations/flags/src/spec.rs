//! The names and kinds of flags, read from their clap definitions, and suggestions for misspelled
//! names.

use clap::{ArgAction, Command};

/// The definition of one flag.
pub(super) struct FlagSpec {
    pub(super) name: String,
    /// Whether it may stand without a value.
    pub(super) is_boolean: bool,
    pub(super) is_repeatable: bool,
    /// What a value is called in `--help`.
    pub(super) example: String,
    /// The default as `--help` describes it.
    pub(super) default: String,
}

/// The flags of `command`, without those of its subcommands.
pub(super) fn flags_of(command: &Command) -> Vec<FlagSpec> {
    let flags = command.get_arguments().filter_map(|arg| {
        let value_names = arg.get_value_names().unwrap_or_default();
        let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        let default = help.split_once("[default: ").and_then(|(_, rest)| rest.strip_suffix(']'));
        let parsed_default = arg.get_default_values().first().and_then(|value| value.to_str());
        Some(FlagSpec {
            name: arg.get_long()?.to_owned(),
            is_boolean: !arg.get_action().takes_values()
                || arg.get_num_args().is_some_and(|range| range.min_values() == 0),
            is_repeatable: matches!(arg.get_action(), ArgAction::Append),
            example: value_names.first().map(ToString::to_string).unwrap_or_default(),
            default: default.or(parsed_default).unwrap_or_default().to_owned(),
        })
    });
    flags.collect()
}

/// A name in the spelling of flags: lower case, underscores, no leading dashes.
pub(super) fn normalized(name: &str) -> String {
    name.trim_start_matches('-').to_lowercase().replace('-', "_")
}

/// The name of the flag that `name` is probably a misspelling of.
pub(super) fn most_similar<'a>(name: &str, specs: &'a [FlagSpec]) -> Option<&'a str> {
    const DISTANCE_LIMIT: usize = 3;
    let name = normalized(name);
    let names = specs.iter().map(|flag| (strsim::osa_distance(&name, &flag.name), &*flag.name));
    names
        .min()
        .filter(|(distance, _)| *distance < DISTANCE_LIMIT.min(name.len()))
        .map(|(_, similar)| similar)
}

/// `, did you mean --x?` for the most similar flag, or empty if none is similar.
pub(super) fn hint(name: &str, specs: &[FlagSpec]) -> String {
    most_similar(name, specs)
        .map(|similar| format!(", did you mean --{similar}?"))
        .unwrap_or_default()
}
