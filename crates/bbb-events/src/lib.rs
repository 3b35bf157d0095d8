//! Build events: parsing, redaction, storage, and the model of a build.

mod model;
mod profile;
mod test_report;

pub use model::{
    Build, BuildOption, Configuration, FailedAction, File, FileSet, Log, Metrics, MnemonicCount,
    Omitted, Origin, Outcome, OutputGroup, Problem, RunnerCount, Target, TargetStatus, Test,
    TestAttempt, TestStatus,
};
pub use profile::{Profile, Span};
pub use test_report::{CaseStatus, TestCase, TestReport};

/// How the replacement of a secret starts.
pub const REDACTED: &str = "<redacted";
