//! The subcommand `completions` of `bbb` and `buildbuildbuild`, which prints a shell completion
//! script.

use clap_complete::Shell;

/// The command line of `completions`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct CompletionsArgs {
    /// The shell that reads the script
    shell: Shell,
}

impl CompletionsArgs {
    /// The script that completes the subcommands and flags of `command`.
    pub fn script(&self, mut command: clap::Command) -> String {
        let name = command.get_name().to_owned();
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, name, &mut script);
        String::from_utf8_lossy(&script).into_owned()
    }
}
