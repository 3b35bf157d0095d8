//! The schema of the table `discarded_runs`: attempts whose result the scheduler did not give to
//! the client. `bbb-tracker` fills it. The doc comments are also the manual's text.

use crate::declare::{table, text_enum};

table! {
    /// A run of a command whose outcome the client did not get. The request itself has a row in
    /// `actions`.
    DiscardedRunRow = "discarded_runs" {
        /// When the scheduler gave the run up.
        ts,
        /// The id of the invocation.
        invocation: String,
        /// The label of the target.
        target: String,
        /// The kind of action.
        mnemonic: String,
        /// The digest function in lower case.
        digest_function: String,
        /// The digest of the action, as `hash/size`.
        action: String,
        /// The worker that ran the command.
        worker: String,
        /// How far the command had come.
        state: RunState,
        /// Why the run was discarded; secrets are removed.
        reason: String,
        /// The time from the start of the command until `ts`.
        total_us: u64,
        /// The name of the log of its standard output.
        stdout_log: String,
        /// The name of the log of its standard error.
        stderr_log: String,
    }
}

text_enum! {
    /// How far the command of a discarded run had come.
    RunState {
        /// It had not ended.
        Running = "running",
        /// It had not ended, and had taken far longer than the earlier runs of its target.
        Overdue = "overdue",
        /// It had ended, but how is not known.
        Ended = "ended",
        /// It had exited with 0.
        Passed = "passed",
        /// It had failed or timed out.
        Failed = "failed",
    }
}
