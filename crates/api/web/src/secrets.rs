//! Masks secrets in the text of blobs, such as logs, before a page shows it or a download sends it.
//! Blobs are stored unchanged, so the rules that redact build events are applied when they are
//! read, with the values of the secret variables of the action that wrote them.

pub(crate) mod download;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use bbb_build_events::Redaction;
use bbb_digest::Digest;
use bbb_html::Url;
use bbb_html::ansi::{self, Screen};
use bbb_rows::{ActionRow, Timestamp};
use bbb_store::Cas;
use futures::future::join_all;
use http::StatusCode;

use crate::error::{Error, Result};
use crate::request::PageRequest;
use crate::site::Site;

/// The most actions whose variables are read for one text.
const MAX_ACTIONS: usize = 32;
/// How many of a target's latest rows are searched for a test's action, before those of its build.
const MAX_SEARCHED_ROWS: usize = 8;
/// That search includes rows up to this long after the test, because the clocks of client and node
/// may differ.
pub(crate) const CLOCK_MARGIN_US: i64 = 5_000_000;

const UNREADABLE: &str = "The output is hidden, because the cluster cannot read the action that \
                          names its secrets. Try again in a moment.";
const UNRECORDED: &str = "The output appears in a moment, when the cluster has recorded the action \
                          that names its secrets.";
const NO_WRITER_YET: &str = "The action that names this file's secrets may not be recorded yet. \
                             The file appears some seconds after the build has ended.";
const LEFT_OUT: &str = "A share link leaves this output out, because the cluster does not know \
                        the secret variables of its command, and so cannot mask them.";
const BINARY_LEFT_OUT: &str = "A share link leaves out archives and other binary files, because \
                               the cluster cannot mask secrets in them.";

/// The redaction rules for one command's output.
#[derive(Clone, Default)]
pub(crate) struct Secrets {
    rules: Arc<Redaction>,
    /// Why some secrets are not known. No output is shown then.
    hidden_because: Option<&'static str>,
    /// Whether the variables of a command have been read.
    has_variables: bool,
    is_for_guest: bool,
}

/// A test in one build.
pub(crate) struct TestRun<'a> {
    pub(crate) label: &'a str,
    /// The id under which the row index has the build.
    pub(crate) build: &'a str,
    /// When the test had ended.
    pub(crate) end: Timestamp,
    /// Whether a row of its action must still arrive, if there is none.
    pub(crate) expects_row: bool,
}

impl<'a> TestRun<'a> {
    /// A test that the table `tests` has.
    pub(crate) const fn ended(label: &'a str, build: &'a str, end: Timestamp) -> Self {
        Self { label, build, end, expects_row: false }
    }

    /// Makes the page or the download of a blob at `url` mask the secrets of this test.
    pub(crate) fn link(&self, url: &Url) -> Url {
        url.with("test", self.label).with("build", self.build).with("at", self.end.0)
    }
}

impl Secrets {
    /// The rules of the node.
    pub(crate) fn of(site: &Site) -> Self {
        Self { rules: Arc::clone(&site.redaction), ..Self::default() }
    }

    /// Adds the values of the action's secret environment variables, if the cache has its command.
    pub(crate) async fn with_action_secrets(self, cas: &dyn Cas, action: Digest) -> Self {
        self.with_command(read_variables(cas, action).await)
    }

    /// The same for the command itself.
    pub(crate) async fn with_command_secrets(self, cas: &dyn Cas, command: Digest) -> Self {
        let read = bbb_action_diff::read_command(cas, command).await;
        self.with_command(read.map(|command| command.environment))
    }

    /// The same for the first of these actions, each of which is in an instance.
    pub(crate) async fn with_actions(
        self,
        request: &PageRequest,
        actions: Vec<(String, Digest)>,
    ) -> Self {
        let mut chosen = Vec::new();
        for action in actions {
            if chosen.len() < MAX_ACTIONS && !chosen.contains(&action) {
                chosen.push(action);
            }
        }
        let mut reads = Vec::new();
        for (instance, action) in chosen {
            if let Ok(stores) = request.stores(&instance) {
                reads.push(async move { read_variables(&*stores.cas, action).await });
            }
        }
        join_all(reads).await.into_iter().fold(self, Self::with_command)
    }

    /// Adds the secrets of a test's action. For a result that Bazel had kept from an earlier build,
    /// that is the test's latest action.
    pub(crate) async fn with_test(self, request: &PageRequest, test: &TestRun<'_>) -> Self {
        let Ok(mut rows) = rows_of_test(request, test).await else { return self.unreadable() };
        let is_of_build = rows.iter().any(|row| row.invocation == test.build);
        if is_of_build {
            rows.retain(|row| row.invocation == test.build);
        } else if test.expects_row {
            return self.unrecorded();
        }
        let action = |row: ActionRow| {
            bbb_action_diff::action_digest(&row).map(|digest| (row.instance, digest))
        };
        let all = self.with_actions(request, rows.into_iter().filter_map(action).collect()).await;
        // An earlier run may have had other values.
        Self { has_variables: all.has_variables && is_of_build, ..all }
    }

    /// Whether the variables of a command have been read. The caller knows if that command has
    /// written the output.
    pub(crate) const fn has_variables(&self) -> bool {
        self.has_variables
    }

    /// Hides all output from the guest of a share link, unless it `is_writer_known`.
    pub(crate) fn for_visitor(self, request: &PageRequest, is_writer_known: bool) -> Self {
        let is_for_guest = request.visitor.is_guest();
        let left_out = (is_for_guest && !is_writer_known).then_some(LEFT_OUT);
        Self { hidden_because: self.hidden_because.or(left_out), is_for_guest, ..self }
    }

    /// Why a guest gets none of the output.
    pub(crate) fn left_out(&self) -> Option<&'static str> {
        self.hidden_because.filter(|why| *why == LEFT_OUT)
    }

    /// Hides all output, because the row of its action has not arrived.
    pub(crate) fn unrecorded(self) -> Self {
        Self { hidden_because: Some(UNRECORDED), ..self }
    }

    /// Hides an output of a target, because the row of its action may still arrive.
    pub(crate) fn without_writer(self) -> Self {
        Self { hidden_because: Some(NO_WRITER_YET), ..self }
    }

    /// Hides all output, after a fault has kept some secrets unknown.
    fn unreadable(self) -> Self {
        Self { hidden_because: Some(UNREADABLE), ..self }
    }

    fn with_command(self, read: Result<Vec<(String, String)>, bbb_action_diff::Error>) -> Self {
        match read {
            Ok(all) => self.with_variables(&all),
            Err(bbb_action_diff::Error::Unavailable(_)) => self.unreadable(),
            Err(_) => self,
        }
    }

    fn with_variables(self, variables: &[(String, String)]) -> Self {
        Self { rules: self.rules.with_variables(variables), has_variables: true, ..self }
    }

    /// Fails while no output may be shown.
    pub(crate) fn check(&self) -> Result<()> {
        if let Some(why) = self.left_out() {
            return Err(left_out(why));
        }
        let hidden = |why| Error::new(StatusCode::SERVICE_UNAVAILABLE, "Not available yet", why);
        self.hidden_because.map_or(Ok(()), |why| Err(hidden(why)))
    }

    /// Fails if a file may not be shown without masking it.
    pub(crate) fn check_binary(&self) -> Result<()> {
        if self.is_for_guest { Err(left_out(BINARY_LEFT_OUT)) } else { Ok(()) }
    }

    /// The rules with the added values.
    pub(crate) const fn rules(&self) -> &Arc<Redaction> {
        &self.rules
    }

    /// Equal if the same values are masked.
    pub(crate) fn fingerprint(&self) -> u64 {
        let masked = (self.rules.secrets.values(), self.hidden_because, self.is_for_guest);
        BuildHasherDefault::<DefaultHasher>::new().hash_one(masked)
    }

    pub(crate) fn text(&self, text: &str) -> String {
        self.rules.text(text).unwrap_or_else(|| text.to_owned())
    }

    /// Redacts terminal output. Colours are dropped if an escape sequence splits a secret or its
    /// name.
    pub(crate) fn output(&self, output: &[u8]) -> String {
        if let Some(why) = self.hidden_because.filter(|_| !output.is_empty()) {
            return format!("[{why}]\n");
        }
        let text = self.text(&String::from_utf8_lossy(output));
        if !text.contains('\x1b') {
            return text;
        }
        // An escape sequence can split a secret, so the text is checked again without them.
        let screen = ansi::parse(text.as_bytes());
        self.rules.text(screen.text()).filter(|plain| plain != screen.text()).unwrap_or(text)
    }

    pub(crate) fn screen(&self, output: &[u8]) -> Screen {
        ansi::parse(self.output(output).as_bytes())
    }
}

fn left_out(why: &'static str) -> Error {
    Error::new(StatusCode::FORBIDDEN, "Not shared", why)
}

async fn read_variables(
    cas: &dyn Cas,
    action: Digest,
) -> Result<Vec<(String, String)>, bbb_action_diff::Error> {
    let action = bbb_action_diff::read_action(cas, action).await?;
    Ok(bbb_action_diff::read_command(cas, action.command).await?.environment)
}

/// The latest rows of the test's action, or else those in its build, which take much longer to
/// read.
async fn rows_of_test(request: &PageRequest, test: &TestRun<'_>) -> Result<Vec<ActionRow>> {
    // A guest's own index is empty. Nothing of these rows is shown.
    let index = &request.site.index;
    let before = Timestamp(test.end.0.saturating_add(CLOCK_MARGIN_US));
    let mut rows = index.target_actions(test.label, Some(before), MAX_SEARCHED_ROWS).await?;
    let may_have_more = rows.len() == MAX_SEARCHED_ROWS || test.expects_row;
    rows.retain(|row| row.mnemonic == "TestRunner");
    if may_have_more && rows.iter().all(|row| row.invocation != test.build) {
        let label = test.label.to_owned();
        let of_test = move |row: ActionRow| {
            (row.target == label && row.mnemonic == "TestRunner").then_some(row)
        };
        rows.extend(index.map_actions_of(test.build, of_test).await?);
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_bare_values_of_the_action_and_secrets_between_colours() {
        let variables = [("API_TOKEN", "made-up-4242"), ("TMPDIR", "/tmp/folder")];
        let secrets = Secrets::default()
            .with_variables(&variables.map(|(name, value)| (name.into(), value.into())));
        let screen = secrets.screen(b"made-up-4242 in /tmp/folder\nPASSWORD=\x1b[1mother\x1b[0m");
        assert_eq!(screen.text(), "<redacted> in /tmp/folder\nPASSWORD=<redacted>\n");
        assert!(secrets.output(b"\x1b[1mTOKEN=a\x1b[0m").starts_with("\x1b[1m"));
    }

    #[test]
    fn shows_no_output_if_a_fault_hides_the_command() {
        let fault = bbb_store::Error::unavailable("the bucket", std::io::Error::other("down"));
        let secrets = Secrets::default().with_command(Err(fault.into()));
        assert!(!secrets.output(b"made-up-4242").contains("made-up") && secrets.check().is_err());
        assert_ne!(secrets.fingerprint(), Secrets::default().fingerprint());
    }
}
