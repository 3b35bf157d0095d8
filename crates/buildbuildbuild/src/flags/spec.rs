//! The names and kinds of flags, read from their clap definitions.

use clap::{ArgAction, Command};

/// What is known of a flag.
pub(super) struct Known {
    pub(super) name: String,
    /// Whether it may stand without a value.
    pub(super) boolean: bool,
    pub(super) repeatable: bool,
    /// What a value is called in `--help`.
    pub(super) example: String,
    /// The default as `--help` describes it.
    pub(super) default: String,
}

/// The flags of `command`, without those of its subcommands.
pub(super) fn flags_of(command: &Command) -> Vec<Known> {
    let flags = command.get_arguments().filter_map(|arg| {
        let value_names = arg.get_value_names().unwrap_or_default();
        let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        let default = help.split_once("[default: ").and_then(|(_, rest)| rest.strip_suffix(']'));
        Some(Known {
            name: arg.get_long()?.to_owned(),
            boolean: !arg.get_action().takes_values()
                || arg.get_num_args().is_some_and(|range| range.min_values() == 0),
            repeatable: matches!(arg.get_action(), ArgAction::Append),
            example: value_names.first().map(ToString::to_string).unwrap_or_default(),
            default: default.unwrap_or_default().to_owned(),
        })
    });
    flags.collect()
}

/// A name in the spelling of flags: lower case, underscores, no leading dashes.
pub(super) fn normalized(name: &str) -> String {
    name.trim_start_matches('-').to_lowercase().replace('-', "_")
}

/// The known name that `name` is probably a misspelling of.
pub(super) fn nearest<'a>(name: &str, known: &'a [Known]) -> Option<&'a str> {
    const FAR: usize = 3;
    let name = normalized(name);
    let names = known.iter().map(|flag| (strsim::levenshtein(&name, &flag.name), &*flag.name));
    names.min().filter(|(distance, _)| *distance < FAR.min(name.len())).map(|(_, near)| near)
}

/// `, did you mean --x?` for the nearest known name, if one is near.
pub(super) fn hint(name: &str, known: &[Known]) -> String {
    nearest(name, known).map(|near| format!(", did you mean --{near}?")).unwrap_or_default()
}
