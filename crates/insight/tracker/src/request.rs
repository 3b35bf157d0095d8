//! A client's request about one action, and the columns of its `ActionRow` that are known before
//! there is a result.

use bbb_action_diff::buck2_target;
use bbb_digest::Digest;
use bbb_reapi::{Command, RequestMetadata};
use bbb_rows::{ActionRow, CALL_TOOL, Outcome, Timestamp};
use bbb_scheduler::ActionKey;
use bbb_telemetry::Client;

/// Paths and worker names come from clients, and are cut to this length.
const MAX_TEXT_BYTES: usize = 512;

/// A client's request about one action.
#[derive(Clone, Debug)]
pub struct ActionRequest {
    pub(crate) key: ActionKey,
    pub(crate) metadata: RequestMetadata,
    pub(crate) client: Client,
    pub(crate) arrived: Timestamp,
    pub(crate) identity: String,
    pub(crate) is_private: bool,
}

impl ActionRequest {
    /// The same request from a verified `identity` with a `scope`. Either is empty if there is
    /// none.
    #[must_use]
    pub fn by(mut self, identity: &str, scope: &str) -> Self {
        identity.clone_into(&mut self.identity);
        self.key.restrictions.scope = (!scope.is_empty()).then(|| scope.into());
        self
    }

    /// Adds what `command` tells about the target. A test has no outputs, and gets the target of
    /// its program.
    #[must_use]
    pub fn for_command(mut self, command: &Command) -> Self {
        let output = command.outputs.iter().map(|output| &*output.declared).min();
        let program = command.arguments.first().map(|it| it.trim_start_matches("./"));
        infer_target(&mut self.metadata.target, output.or(program));
        self
    }

    /// The same request as a call of `run`, which is private. A call without an id of its own
    /// gets `new_id`, because calls never share a build.
    #[must_use]
    pub fn for_call(mut self, new_id: impl FnOnce() -> String) -> Self {
        let id = &mut self.metadata.invocation;
        if id.is_empty() || id.ends_with("-auto") {
            *id = new_id();
        }
        CALL_TOOL.clone_into(&mut self.metadata.tool);
        Self { is_private: true, ..self }
    }

    pub(crate) fn is_call(&self) -> bool {
        self.is_private && self.metadata.tool == CALL_TOOL
    }

    /// Whether no row and no list may lead to the action's command, inputs and output.
    pub fn is_private(&self) -> bool {
        self.is_private
    }

    /// What the client said about the request.
    pub fn metadata(&self) -> &RequestMetadata {
        &self.metadata
    }

    /// Whether Bazel asks for a command of a repository rule, such as the questions that the
    /// toolchain of `setup bazel` puts to the image's compiler. Its other ids are hashes.
    pub(crate) fn is_of_repository_rule(&self) -> bool {
        self.metadata.action_id == "repository_rule"
    }

    /// The row of the request if it ends now.
    pub(crate) fn into_row(self, outcome: Outcome) -> (ActionKey, ActionRow, Client) {
        let is_unnamed_rule = self.is_of_repository_rule() && self.metadata.mnemonic.is_empty();
        let Self { key, metadata, client, arrived, identity, is_private } = self;
        let (tool, version) = metadata.tool.split_once(' ').unwrap_or((&metadata.tool, ""));
        let ts = Timestamp::now();
        let mut row = ActionRow {
            ts,
            instance: key.instance.as_str().to_owned(),
            invocation: metadata.invocation,
            build_id: metadata.correlated_invocations,
            tool: tool.to_owned(),
            tool_version: version.to_owned(),
            target: metadata.target,
            mnemonic: if is_unnamed_rule { "RepositoryRule".into() } else { metadata.mnemonic },
            config: metadata.configuration,
            digest_function: key.action.function().name().to_owned(),
            action: digest_text(key.action),
            outcome,
            identity,
            scope: key.restrictions.scope.as_deref().unwrap_or_default().to_owned(),
            total_us: ts.micros_since(arrived),
            ..ActionRow::default()
        };
        if is_private {
            row.make_private();
        }
        (key, row, client)
    }
}

/// A digest as rows hold it: `hash/size`.
pub fn digest_text(digest: Digest) -> String {
    [digest.hex().as_str(), "/", &digest.size_bytes().to_string()].concat()
}

/// Buck2 names no target in its requests, but the `path` of an output does.
pub(crate) fn infer_target(target: &mut String, path: Option<&str>) {
    if target.is_empty()
        && let Some(label) = path.and_then(buck2_target)
    {
        *target = bounded(&label);
    }
}

pub(crate) fn bounded(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned()
}
