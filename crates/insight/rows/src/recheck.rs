//! The schema of the table `rechecks`: results that `bbb-rechecks` could not reproduce, and what is
//! to blame. The doc comments are also the manual's text.

use crate::declare::{table, text_enum};

table! {
    /// A cached or reused result, or one of a persistent worker, that a new run of its action did
    /// not reproduce; see `--recheck_every`.
    RecheckRow = "rechecks" {
        /// When the second new run ended.
        ts,
        /// What the two new runs suggest.
        verdict: Verdict,
        /// The label of the target.
        target: String,
        /// The kind of action.
        mnemonic: String,
        /// The digest function in lower case.
        digest_function: String,
        /// The digest of the action, as `hash/size`.
        action: String,
        /// The verified identity that uploaded the cached result or had it executed.
        writer: String,
        /// The node that ran the action or accepted the upload.
        writer_node: String,
        /// Whether a client uploaded the cached result.
        uploaded: bool,
        /// The worker of the first new run, which differs from the cached result.
        first_worker: String,
        /// The worker of the second new run.
        second_worker: String,
        /// The first 20 outputs in which the first new run differs, one on each line; empty if its
        /// command failed.
        paths: String,
        /// If the result was reused, or would have been, the digest of the action that made it.
        reused_from: String,
    }
}

text_enum! {
    /// What new runs say about a cached result that the first of them contradicts.
    Verdict {
        /// No two of the three results agree, or one worker gave two different ones.
        Nondeterministic = "nondeterministic",
        /// Both new runs agree with each other.
        SuspectWriter = "suspect_writer",
        /// The second run, on another worker, agrees with the cached result.
        SuspectWorker = "suspect_worker",
        /// Both new runs agree with each other, and a persistent worker gave the result. Its tool
        /// goes cold.
        SuspectTool = "suspect_tool",
        /// The result is that of another action, and further runs of the two differ every time. Its
        /// command is not reused any more.
        WrongReuse = "wrong_reuse",
        /// The result is that of another action and both new runs agree, but too few further runs
        /// were possible to rule out chance. Or the action passed with a `--sandbox_cache`, and
/// fails with an empty one.
        Inconclusive = "inconclusive",
    }
}
