//! Describes a call of the subcommand `run` for the list of builds.

use bbb_access::{Caller, Gate, Rights};
use bbb_build_events::{CallStart, Ingest, Sender};
use bbb_digest::InstanceName;
use bbb_masking::{Extent, MASK, Secrets};
use bbb_reapi::Command;
use bbb_rows::CALL_ORIGIN_HEADER;
use bbb_scheduler::{OperationState, Submission};
use bbb_tracker::ResumedCall;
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
    let origin = headers.get(CALL_ORIGIN_HEADER).map_or(&[][..], |header| header.as_bytes());
    let values = submission.secrets.expose().iter().map(|(_, value)| value);
    let secrets = Secrets::new(values, Extent::WholeValues);
    let masked = |word: &String| secrets.mask(word, MASK).unwrap_or_else(|| word.clone());
    CallStart {
        id: submission.invocation.to_string(),
        sender: sender_in(caller, &instance),
        instance,
        command: command.arguments.iter().take(MAX_WORDS).map(masked).collect(),
        origin: serde_urlencoded::from_bytes(origin).unwrap_or_default(),
    }
}

/// What ends the build of a call that `caller` has made, and now waits for. `None` for any other
/// operation.
pub(super) async fn resumed(
    gate: &Gate,
    ingest: Option<&Ingest>,
    caller: &Caller,
    state: &OperationState,
) -> Option<ResumedCall> {
    let is_own = bbb_tracker::is_call(state) && state.description.identity == caller.name();
    let ingest = ingest.filter(|_| is_own)?.clone();
    let stores = gate.stores(caller, &state.key.instance).ok()?;
    let action = bbb_action_diff::read_action(&*stores.cas, state.key.action).await.ok()?;
    Some(ResumedCall { ingest, sender: sender_in(caller, &state.key.instance), action })
}

fn sender_in(caller: &Caller, instance: &InstanceName) -> Option<Sender> {
    let scope = caller.scope_name(instance).to_owned();
    sender(caller, Rights::RUN).map(|sender| Sender { scope, ..sender })
}
