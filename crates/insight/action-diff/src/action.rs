//! Loads an action and its command from the CAS with secrets masked, for display in the web UI and
//! by `replay`.

use std::sync::Arc;

use bbb_build_events::Redaction;
use bbb_digest::Digest;
use bbb_store::Cas;
use serde::Serialize;

use crate::json;
use crate::load::{Error, read_action, read_command};
use crate::mask::Masker;

/// An action and its command, with secrets masked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ActionView {
    /// The digest of the action.
    #[serde(serialize_with = "json::digest")]
    pub digest: Digest,
    /// The root of the inputs; see [`list_directory`](crate::list_directory).
    #[serde(serialize_with = "json::digest")]
    pub input_root: Digest,
    /// The program and its arguments.
    pub arguments: Vec<String>,
    /// The command's environment variables.
    pub environment: Vec<Variable>,
    /// The platform properties that apply.
    pub platform: Vec<Variable>,
    /// Where the command runs, relative to the input root.
    pub working_directory: String,
    /// The declared outputs, relative to the working directory.
    pub outputs: Vec<String>,
    /// The timeout that the action asks for.
    pub timeout_seconds: Option<u64>,
    /// Whether the result is never cached.
    pub do_not_cache: bool,
}

/// An environment variable or platform property.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Variable {
    /// The name, which is never masked.
    pub name: String,
    /// The value, or [`MASK`](crate::MASK).
    pub value: String,
}

impl ActionView {
    /// The arguments, quoted for a POSIX shell.
    pub fn command_line(&self) -> String {
        // Quoting fails only for NUL, which a parsed command does not contain.
        shlex::try_join(self.arguments.iter().map(String::as_str)).unwrap_or_default()
    }
}

/// Reads an action and its command.
///
/// # Errors
/// See [`Error`].
pub async fn load_action(
    cas: &dyn Cas,
    rules: &Arc<Redaction>,
    digest: Digest,
) -> Result<ActionView, Error> {
    let action = read_action(cas, digest).await?;
    let command = read_command(cas, action.command).await?;
    let masker = Masker::new(&[&command], rules);
    let named = |name: &str, value| Variable { name: name.to_owned(), value };
    Ok(ActionView {
        digest,
        input_root: action.input_root,
        arguments: masker.arguments(&command.arguments),
        environment: command
            .environment
            .iter()
            .map(|(name, value)| named(name, masker.variable(name, value)))
            .collect(),
        platform: action
            .properties(&command)
            .iter()
            .map(|(name, value)| named(name, masker.property(name, value)))
            .collect(),
        working_directory: command.working_directory.as_str().to_owned(),
        outputs: command.outputs.iter().map(|output| output.declared.to_string()).collect(),
        timeout_seconds: action.timeout.map(|timeout| timeout.as_secs()),
        do_not_cache: action.do_not_cache,
    })
}
