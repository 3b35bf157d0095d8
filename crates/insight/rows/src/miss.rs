//! The schema of the table `misses`, in which `bbb-misses` says why each action missed the cache,
//! and the stored and displayed forms of a root [`Cause`]. The doc comments of the table are also
//! the manual's text.

use std::fmt;

use crate::action::MissReason;
use crate::column::Timestamp;
use crate::declare::{table, text_enum};

table! {
    /// Why an action ran, judged by the rows of all nodes. It is written about 15 seconds after the
    /// build. Join `actions` on `invocation`, `action` and `ts`.
    MissRow = "misses" {
        /// The `ts` of the action's row.
        ts,
        /// The id of the invocation.
        invocation: String,
        /// The label of the target.
        target: String,
        /// The kind of action.
        mnemonic: String,
        /// The first output path.
        output: String,
        /// The digest of the action, as `hash/size`.
        action: String,
        /// Time that the command ran.
        exec_us: u64,
        /// Why the action was not cached.
        reason: MissReason,
        /// The `miss_reason` of the action's row, which `reason` replaces in all totals.
        first_reason: MissReason,
        /// The root causes, one on each line as `KIND CHANGE NAME`, such as
        /// `variable changed PATH`.
        causes: String,
        /// Whether there are more causes than those listed.
        more_causes: bool,
        /// The digest of the earlier action that this one was compared with.
        previous: String,
        /// The `ts` of the earlier action's row.
        previous_ts: Timestamp,
        /// Whose build the earlier action belongs to. With the reason `new`, `other` says that only
        /// another workspace folder had an earlier action, which was not compared.
        baseline: Baseline,
    }
}

impl MissRow {
    /// Whether the only earlier versions that were found may belong to another project.
    pub fn is_new_in_workspace(&self) -> bool {
        (self.reason, self.baseline) == (MissReason::New, Baseline::Other)
    }

    /// The parsed lines of `causes`.
    pub fn causes(&self) -> impl Iterator<Item = Cause> {
        self.causes.lines().filter_map(Cause::parse)
    }
}

text_enum! {
    /// How an earlier build is related to a later one, the closest first. `Unknown` without build
    /// events.
    Baseline {
        /// The same user built the same branch.
        Own = "own",
        /// Another user built the same branch.
        Branch = "branch",
        /// Any user built `main`, `master`, `trunk` or `develop`.
        Main = "main",
        /// The same user built another branch.
        User = "user",
        /// User and branch differ, or the projects may.
        Other = "other",
    }
}

text_enum! {
    /// What a root cause names.
    CauseKind {
        /// An environment variable.
        Variable = "variable",
        /// A platform property.
        Property = "property",
        /// An option of the command, without the part from `=` on.
        Option = "option",
        /// The configuration that the action was built in.
        Configuration = "configuration",
        /// The target whose command changed in another way than by options.
        Command = "command",
        /// An input that the build does not generate.
        File = "file",
        /// A generated input whose change could not be followed further.
        Generated = "generated",
        /// Nothing: inputs changed, and their names are not known.
        Inputs = "inputs",
        /// A file, a setting or an image tag of the workers.
        Tool = "tool",
    }
}

text_enum! {
    /// What happened to the subject of a root cause.
    Change {
        /// Both actions have it, with different values.
        Changed = "changed",
        /// Only the later action has it.
        Added = "added",
        /// Only the earlier action has it.
        Removed = "removed",
    }
}

impl Change {
    /// The change between two values that differ.
    pub fn between<T>(before: Option<T>, after: Option<T>) -> Self {
        match (before, after) {
            (None, _) => Self::Added,
            (_, None) => Self::Removed,
            _ => Self::Changed,
        }
    }

    /// What happened, to follow a name in a sentence.
    pub fn verb(self) -> &'static str {
        match self {
            Self::Added => "was added",
            Self::Removed => "was removed",
            Self::Changed | Self::Unknown => "changed",
        }
    }
}

/// A difference between two actions that no other action of the build caused. `Display` gives its
/// stored line.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
pub struct Cause {
    /// Whether `name` is a file, a variable, an option or something else.
    pub kind: CauseKind,
    /// A path, label or name, on one line.
    pub name: String,
    /// Whether the named thing was changed, added or removed.
    pub change: Change,
}

impl Cause {
    const MAX_NAME_BYTES: usize = 300;

    /// A cause whose name is cut and put on one line.
    pub fn new(kind: CauseKind, change: Change, name: &str) -> Self {
        let name = &name[..name.floor_char_boundary(Self::MAX_NAME_BYTES)];
        Self { kind, change, name: name.replace(['\n', '\r'], " ").trim().to_owned() }
    }

    /// Reads a stored line. `None` for a kind of a later release.
    pub fn parse(line: &str) -> Option<Self> {
        let mut parts = line.splitn(3, ' ');
        let kind = Some(CauseKind::parse(parts.next()?)).filter(|&it| it != CauseKind::Unknown)?;
        Some(Self::new(kind, Change::parse(parts.next()?), parts.next().unwrap_or_default()))
    }

    /// The cause that stands for every change of the same subject.
    pub fn any_change(&self) -> Self {
        Self { change: Change::Changed, ..self.clone() }
    }

    /// The words that precede the name: "the variable ".
    pub fn subject(&self) -> &'static str {
        match self.kind {
            CauseKind::Variable => "the variable ",
            CauseKind::Property => "the platform property ",
            CauseKind::Option => "the option ",
            CauseKind::Command if self.name.is_empty() => "the command",
            CauseKind::Command => "the command of ",
            CauseKind::Configuration => "the configuration to ",
            CauseKind::Generated => "the generated file ",
            CauseKind::Inputs => "inputs",
            CauseKind::File | CauseKind::Tool | CauseKind::Unknown => "",
        }
    }

    /// The words before and after the name, in a clause such as "the variable PATH was added".
    pub fn words(&self) -> (&'static str, String) {
        match self.kind {
            CauseKind::Configuration => ("the configuration changed to ", String::new()),
            CauseKind::Tool => ("", " changed on the workers".to_owned()),
            _ => (self.subject(), format!(" {}", self.change.verb())),
        }
    }

    /// The whole clause as plain text.
    pub fn clause(&self) -> String {
        let (before, after) = self.words();
        [before, &self.name, &after].concat()
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.kind, self.change, self.name)
    }
}
