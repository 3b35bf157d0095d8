//! Names the kind of change between two actions, for the column `miss_reason`. `bbb-action-diff`
//! finds the details when a user asks for them.

use bbb_action_diff::{Error, read_action, read_command};
use bbb_digest::Digest;
use bbb_reapi::{Action, Command};
use bbb_rows::MissReason;
use bbb_store::Cas;

use crate::shape::hash;

/// Hashes of the parts of an action. They are never stored, because the hashed values may include
/// secrets.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ActionFieldHashes {
    platform: u64,
    environment: u64,
    command: u64,
    inputs: u64,
}

impl ActionFieldHashes {
    pub(crate) fn of(action: &Action, command: &Command) -> Self {
        Self {
            platform: hash(action.properties(command)),
            environment: hash(&command.environment),
            command: hash((
                &command.arguments,
                command.working_directory.as_str(),
                action.timeout,
                action.do_not_cache,
            )),
            inputs: hash(action.input_root),
        }
    }

    /// The first part that differs, in the order that `bbb-action-diff` uses.
    pub(crate) fn change_from(self, before: Self) -> MissReason {
        if self.platform != before.platform {
            MissReason::Platform
        } else if self.environment != before.environment {
            MissReason::Env
        } else if self.command == before.command && self.inputs != before.inputs {
            MissReason::Input
        } else {
            MissReason::Command
        }
    }
}

/// Compares two actions of which only the digests are known.
pub(crate) async fn compare_stored(
    cas: &dyn Cas,
    before: Digest,
    after: Digest,
) -> Result<MissReason, Error> {
    let after = read_action(cas, after).await?;
    let before = read_action(cas, before).await?;
    // If only the input root differs, the commands need not be read.
    if before != after && before == (Action { input_root: before.input_root, ..after.clone() }) {
        return Ok(MissReason::Input);
    }
    let before = ActionFieldHashes::of(&before, &read_command(cas, before.command).await?);
    Ok(ActionFieldHashes::of(&after, &read_command(cas, after.command).await?).change_from(before))
}
