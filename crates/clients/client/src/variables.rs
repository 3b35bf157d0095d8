//! Reads `BBB_*` environment variables. They turn into flags by the same rules as on a node, so
//! that an external worker's service needs no command line.

use std::{collections::BTreeMap, env};

use clap::{Arg, ArgAction, Command};

/// An empty variable counts as unset.
pub(crate) fn variable(name: &str) -> Option<String> {
    Some(env::var_os(name)?.to_string_lossy().trim().to_owned()).filter(|it| !it.is_empty())
}

/// The flags of `command` that `variables` set and `arguments` lack, as additional arguments.
pub fn flags_from_variables(
    command: &Command,
    arguments: &[String],
    variables: &BTreeMap<String, String>,
) -> Vec<String> {
    let to_argument = |(variable, value): (&String, &String)| {
        let arg = flag_of_variable(command, variable)?;
        let flag = format!("--{}", arg.get_long()?);
        let is_given = arguments.iter().any(|argument| argument.split('=').next() == Some(&flag));
        // `ServerArgs` reads `BBB_SERVER` itself, and names it in messages.
        if is_given || flag == "--server" {
            return None;
        }
        let value = value.trim();
        match (arg.get_action().takes_values(), &*value.to_ascii_lowercase()) {
            (_, "") | (false, "0" | "f" | "false") => None,
            (false, "1" | "t" | "true") => Some(flag),
            _ => Some(format!("{flag}={value}")),
        }
    };
    variables.iter().filter_map(to_argument).collect()
}

/// The flag that `variable` sets. The variable of a repeatable flag may end in `_` and a number.
pub fn flag_of_variable<'a>(command: &'a Command, variable: &str) -> Option<&'a Arg> {
    let name = variable.strip_prefix("BBB_")?.to_ascii_lowercase();
    let numbered = name.rsplit_once('_').filter(|(_, number)| number.parse::<u32>().is_ok());
    command.get_arguments().find(|arg| {
        let stem = numbered.filter(|_| matches!(arg.get_action(), ArgAction::Append));
        arg.get_long() == Some(stem.map_or(&*name, |(stem, _)| stem))
    })
}
