//! Describes a call of the subcommand `run` for the list of builds.

use bbb_access::{Caller, Rights};
use bbb_build_events::{CallStart, Sender};
use bbb_masking::{Extent, MASK, Secrets};
use bbb_reapi::Command;
use bbb_rows::CALL_ORIGIN_HEADER;
use bbb_scheduler::Submission;
use http::HeaderMap;

use crate::build_events::sender;

/// Further words of a command are not recorded.
const MAX_WORDS: usize = 200;

/// Who makes the call, and what it runs. The command has `***` for the value of each `--secret`.
pub(super) fn start_of(
    caller: &Caller,
    submission: &Submission,
    command: &Command,
    headers: &HeaderMap,
) -> CallStart {
    let instance = submission.key.instance.clone();
    let scope = caller.scope_name(&instance).to_owned();
    let origin = headers.get(CALL_ORIGIN_HEADER).map_or(&[][..], |header| header.as_bytes());
    let values = submission.secrets.expose().iter().map(|(_, value)| value);
    let secrets = Secrets::new(values, Extent::WholeValues);
    let masked = |word: &String| secrets.mask(word, MASK).unwrap_or_else(|| word.clone());
    CallStart {
        id: submission.invocation.to_string(),
        instance,
        sender: sender(caller, Rights::RUN).map(|sender| Sender { scope, ..sender }),
        command: command.arguments.iter().take(MAX_WORDS).map(masked).collect(),
        origin: serde_urlencoded::from_bytes(origin).unwrap_or_default(),
    }
}
