//! Composes the sentence that says why an action failed, from the cluster's record of it or from
//! Bazel's event. The pages of actions and of builds both use it.
//!
//! The exit code in Bazel's event for an action is Bazel's own, such as 34 for any remote error.
//! The command's exit code is only in the cluster's record and in Bazel's console output.

use bbb_html::{KeyValues, format};
use maud::html;

use crate::listings::first_non_empty;

/// The gRPC status of an action that timed out.
const DEADLINE_EXCEEDED: u64 = 4;
const MAX_DETAILS_CHARS: usize = 600;

/// The facts from which a failure message is composed.
#[derive(Default)]
pub(crate) struct ActionFailure<'a> {
    pub(crate) mnemonic: &'a str,
    /// The gRPC status of its execution in this cluster; 0 if that is OK or not known.
    pub(crate) status: u64,
    /// The exit code of its command.
    pub(crate) exit_code: Option<i64>,
    /// The reason, possibly on several lines.
    pub(crate) details: &'a str,
}

impl ActionFailure<'_> {
    /// One line without a full stop, because it may end in a quoted message.
    pub(crate) fn sentence(&self) -> String {
        let subject = first_non_empty([self.mnemonic, "The action"]);
        let start = match (self.status, self.exit_code) {
            (DEADLINE_EXCEEDED, _) => format!("{subject} timed out"),
            (0, Some(code)) if code != 0 => format!("{subject} failed with exit code {code}"),
            (status, _) if status != 0 && self.details.trim().is_empty() => {
                format!("{subject} failed with gRPC status {status}")
            }
            _ => format!("{subject} failed"),
        };
        let crash = self.exit_code.filter(|_| self.status == 0).map_or("", crash_name);
        with_details(start, first_non_empty([self.details.trim(), crash]))
    }
}

/// The crash that a shell reports by this exit code, in Bazel's words; empty for other codes.
pub(crate) const fn crash_name(exit_code: i64) -> &'static str {
    match exit_code {
        132 => "Illegal instruction",
        134 => "Aborted",
        136 => "Floating point exception",
        139 => "Segmentation fault",
        _ => "",
    }
}

/// Appends `details` to `start`, without repeated lines.
pub(crate) fn with_details(start: String, details: &str) -> String {
    let details = format::clip(details, MAX_DETAILS_CHARS);
    let mut lines: Vec<&str> = Vec::new();
    for line in details.lines().map(str::trim).filter(|line| !line.is_empty()) {
        if !lines.iter().any(|earlier| earlier.contains(line)) {
            lines.push(line);
        }
    }
    if lines.is_empty() { start } else { format!("{start}: {}", lines.join("; ")) }
}

/// Adds the `circumstances` of a failed execution to the `facts` of its card or page.
pub(crate) fn with_circumstances<'a>(
    facts: KeyValues,
    circumstances: impl IntoIterator<Item = &'a str>,
) -> KeyValues {
    facts.row("Circumstances", html! { @for line in circumstances { span.line { (line) } } })
}

/// Bazel's description of a failure, or nothing if it only says that the command failed.
pub(crate) fn bazel_details(failure: &str) -> &str {
    let details = failure.split_once("spawn failed:").map_or(failure, |parts| parts.1).trim();
    let says_nothing = ["returned a non-zero exit code", "error executing ", "spawn failed"];
    if says_nothing.iter().any(|phrase| details.contains(phrase)) {
        return "";
    }
    details.trim_start_matches("Remote Execution Failure:").trim()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_an_exit_code_only_if_the_command_failed_by_itself() {
        let sentence = |status, exit_code, details| {
            ActionFailure { mnemonic: "Link", status, exit_code, details }.sentence()
        };
        assert_eq!(sentence(0, Some(2), ""), "Link failed with exit code 2");
        assert_eq!(sentence(0, Some(134), ""), "Link failed with exit code 134: Aborted");
        assert_eq!(sentence(0, Some(0), "no output"), "Link failed: no output");
        assert_eq!(sentence(4, Some(137), "after 2s"), "Link timed out: after 2s");
        assert_eq!(sentence(8, Some(137), "out of memory"), "Link failed: out of memory");
        assert_eq!(sentence(9, None, ""), "Link failed with gRPC status 9");
    }

    #[test]
    fn keeps_the_reason_in_bazels_description_once() {
        let remote = "remote spawn failed: Remote Execution Failure:\nFailed Precondition: no worker\n\nno worker";
        assert_eq!(
            with_details("A".into(), bazel_details(remote)),
            "A: Failed Precondition: no worker"
        );
        for failure in [
            "Shell returned a non-zero exit code when running remotely",
            "bash failed: error executing Shell command (from target //a:b) /bin/bash",
            "worker spawn failed for Javac",
            "remote spawn failed: ",
        ] {
            assert_eq!(bazel_details(failure), "");
        }
    }
}
