//! Parses the command line into [`Flags`].
//!
//! Flags may be written in Go's style, so the arguments are first rewritten for clap: one dash
//! becomes two and a value joins its flag (`-port 80` becomes `--port=80`), whatever the value
//! starts with. This module reports unknown arguments itself; clap parses the values and writes
//! `--help`.

use std::{error::Error as _, ffi::OsString};

use clap::{
    Command, CommandFactory, FromArgMatches as _,
    error::{ContextKind, ErrorKind},
};

use super::{
    error::FlagError,
    raw::Flags,
    sources::{Environment, Origin, RawSetting, Sources, server_flags},
    spec::{self, FlagSpec},
    values::Refusal,
};

/// The subcommands that take the flags of a node besides their own.
const WITH_NODE_FLAGS: [&str; 4] = ["init", "doctor", "bucket", "worker"];
const SHORT_HELP_COLUMNS: usize = 100;

/// What the command line asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandLine {
    /// Run a node, or the subcommand in [`Flags::subcommand`].
    Run(Box<Flags>),
    /// Print this text: help or version.
    Print(String),
}

/// Parses the command line, the program's name first, and takes further flags from `environment`.
///
/// # Errors
/// When the command line is invalid, or `--config` cannot be used.
pub fn parse_in(
    words: impl IntoIterator<Item = OsString>,
    environment: &Environment,
) -> Result<CommandLine, FlagError> {
    let words = words
        .into_iter()
        .map(|word| {
            let text = |word: OsString| word.to_string_lossy().into_owned();
            word.into_string()
                .map_err(|word| FlagError::Other(format!("{:?} is not UTF-8", text(word))))
        })
        .collect::<Result<Vec<_>, _>>()?;
    let specs = spec::flags_of(&Flags::command());
    let SplitArgs { node_flags, mut rest, is_for_node } = SplitArgs::split(words, &specs)?;
    if rest == ["-h"] {
        return Ok(CommandLine::Print(include_str!("short_help.txt").to_owned()));
    }
    let sources = if is_for_node {
        Sources::merge(node_flags, environment, &specs)?
    } else {
        Sources::default()
    };
    if rest.is_empty() && sources.select_worker(environment)? {
        rest.push("worker".to_owned());
    }
    // An external worker's connection flags, such as `--server`, belong to the subcommand, so their
    // `BBB_` variables are added separately.
    if is_for_node && rest.first().is_some_and(|name| name == "worker" || name == "doctor") {
        let variables = environment.clone().into_iter().chain(sources.variables.clone()).collect();
        rest.extend(bbb_client::flags_from_variables(&server_flags(), &rest, &variables));
    }
    // `doctor` reports an invalid value as one of its findings, after it has checked `--config`.
    let is_doctor = rest.first().is_some_and(|name| name == "doctor");
    let values = sources.flag_values.iter().filter(|value| !is_doctor || value.name == "config");
    match parse_with_clap(values, rest) {
        Ok(flags) => Ok(CommandLine::Run(Box::new(Flags { sources, ..flags }))),
        Err(error) => match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
                Ok(CommandLine::Print(error.render().to_string()))
            }
            _ => Err(sources.with_origin(flag_error(&error))),
        },
    }
}

impl Flags {
    /// The flags of a node that have these values.
    pub fn of(sources: Sources) -> Result<Self, FlagError> {
        match parse_with_clap(sources.flag_values.iter(), Vec::new()) {
            Ok(flags) => Ok(Self { sources, ..flags }),
            Err(error) => Err(sources.with_origin(flag_error(&error))),
        }
    }

    /// Parses all values again, with those that only `variables` set.
    pub fn or_variables(&self, variables: &Environment) -> Result<Self, FlagError> {
        let mut sources = self.sources.clone();
        sources.add_environment(variables, &spec::flags_of(&Self::command()))?;
        Ok(Self { subcommand: self.subcommand.clone(), ..Self::of(sources)? })
    }
}

/// Parses the `values` of a node's flags, followed by further words.
fn parse_with_clap<'a>(
    values: impl Iterator<Item = &'a RawSetting>,
    rest: Vec<String>,
) -> Result<Flags, clap::Error> {
    let flag_words = values.map(|RawSetting { name, value, .. }| format!("--{name}={value}"));
    let mut command = Flags::command();
    if rest.iter().any(|word| word == "-h") {
        command = command.next_line_help(false).term_width(SHORT_HELP_COLUMNS);
    }
    let words = std::iter::once("buildbuildbuild".to_owned()).chain(flag_words).chain(rest);
    Flags::from_arg_matches(&command.try_get_matches_from(words)?)
}

fn flag_error(error: &clap::Error) -> FlagError {
    let Some(refusal) = error.source().and_then(|source| source.downcast_ref::<Refusal>()) else {
        return FlagError::Other(first_line(&error.render().to_string()));
    };
    let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    // Clap names the flag as the help does: `--port <PORT>` or `--compress[=<BOOL>]`.
    let usage = context(ContextKind::InvalidArg);
    let flag = usage.trim_start_matches('-').split([' ', '[']).next().unwrap_or_default();
    let value = context(ContextKind::InvalidValue);
    // Any value may be a URL with a password.
    let shown = if refusal.is_secret { "..." } else { bbb_platform::redacted("", &value) };
    FlagError::value(flag, shown, &refusal.advice)
}

/// All subcommands and flags, with those of a node also below the subcommands that take them.
pub fn whole_command() -> Command {
    let node = Flags::command();
    WITH_NODE_FLAGS.into_iter().fold(node.clone(), |all, name| {
        all.mut_subcommand(name, |subcommand| subcommand.args(node.get_arguments()))
    })
}

/// Clap's message without its usage lines, as one line.
fn first_line(text: &str) -> String {
    let message = text.split("\n\n").next().unwrap_or_default();
    let words: Vec<_> = message.split_whitespace().collect();
    let line = words.join(" ");
    line.strip_prefix("error: ").unwrap_or(&line).to_owned() + "; see --help"
}

/// The words of a command line, divided between the node and a subcommand.
struct SplitArgs {
    node_flags: Vec<RawSetting>,
    /// The subcommand with its own flags, or a request for help.
    rest: Vec<String>,
    /// Whether the flags of a node matter.
    is_for_node: bool,
}

impl SplitArgs {
    fn split(words: Vec<String>, specs: &[FlagSpec]) -> Result<Self, FlagError> {
        let mut line = Self { node_flags: Vec::new(), rest: Vec::new(), is_for_node: true };
        let mut subcommand_flags = Vec::new();
        let mut words = words.into_iter().skip(1).peekable();
        while let Some(word) = words.next() {
            if matches!(&*word, "-h" | "-help" | "--help" | "-V" | "-version" | "--version") {
                // Clap would read Go's `-help` as four short flags.
                let dashes = if word.len() > 2 { "--" } else { "-" };
                line.rest.push(format!("{dashes}{}", word.trim_start_matches('-')));
                line.is_for_node = false;
                break;
            }
            let Some(flag) = word.strip_prefix("--").or_else(|| word.strip_prefix('-')) else {
                // `bucket` takes a positional argument: `check` or `upgrade`.
                if line.rest.first().is_some_and(|subcommand| subcommand == "bucket") {
                    line.rest.push(word);
                    continue;
                }
                subcommand_flags = flags_of_subcommand(&word)?;
                line.is_for_node = WITH_NODE_FLAGS.contains(&&*word);
                if let Some(RawSetting { name, .. }) =
                    line.node_flags.first().filter(|_| !line.is_for_node)
                {
                    let what =
                        format!("--{name} is for running a node, not for {word}: leave it out");
                    return Err(FlagError::Contradiction(what));
                }
                line.rest.push(word);
                if line.is_for_node {
                    continue;
                }
                line.rest.extend(words);
                break;
            };
            let (name, value) = match flag.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (flag, None),
            };
            let is_named = |flag: &&FlagSpec| flag.name == name;
            if let Some(found) = subcommand_flags.iter().find(is_named) {
                line.rest.push(match value {
                    Some(value) => format!("--{name}={value}"),
                    None if found.is_boolean => format!("--{name}"),
                    None => format!("--{name}={}", next_value(found, specs, &mut words)?),
                });
                continue;
            }
            let Some(found) = specs.iter().find(is_named) else {
                let flag = word.split('=').next().unwrap_or_default().to_owned();
                return Err(FlagError::UnknownFlag { flag, hint: spec::hint(name, specs) });
            };
            let value = match value {
                Some(value) => value,
                None if found.is_boolean => words
                    .next_if(|next| super::units::parse_bool(next).is_some())
                    .unwrap_or_else(|| "true".to_owned()),
                None => next_value(found, specs, &mut words)?,
            };
            line.node_flags.push(RawSetting {
                name: name.to_owned(),
                value,
                origin: Origin::CommandLine,
            });
        }
        Ok(line)
    }
}

/// The word after a flag, unless that is a flag itself.
fn next_value(
    flag: &FlagSpec,
    specs: &[FlagSpec],
    words: &mut impl Iterator<Item = String>,
) -> Result<String, FlagError> {
    let is_flag = |word: &String| {
        let name = word.strip_prefix("--").and_then(|word| word.split('=').next());
        name.is_some_and(|name| specs.iter().any(|flag| flag.name == name))
    };
    words.next().filter(|word| !is_flag(word)).ok_or_else(|| FlagError::MissingValue {
        flag: flag.name.clone(),
        example: flag.example.clone(),
    })
}

fn flags_of_subcommand(word: &str) -> Result<Vec<FlagSpec>, FlagError> {
    let command = Flags::command();
    command.find_subcommand(word).map(spec::flags_of).ok_or_else(|| {
        let mut subcommands: Vec<_> = command.get_subcommands().collect();
        subcommands.sort_by_key(|subcommand| subcommand.get_display_order());
        let names: Vec<_> = subcommands.into_iter().map(Command::get_name).collect();
        FlagError::UnknownWord { word: word.to_owned(), subcommands: names.join(", ") }
    })
}
