//! Formats an error with its causes for a log line, and reports lookups that break an invariant.

use std::{error::Error, iter, panic::Location};

/// An error and its causes in one line. A cause that the line already contains is left out.
pub fn with_causes(error: &dyn Error) -> String {
    let mut line = error.to_string();
    for cause in iter::successors(error.source(), |&cause| cause.source()) {
        let cause = cause.to_string();
        if !line.contains(&cause) {
            line = format!("{line}: {cause}");
        }
    }
    line.replace('\n', " ")
}

/// Marks a lookup that fails only if an invariant is broken.
pub trait OrBug {
    /// Returns `self`. If it is `None`, logs an error, and panics in builds with debug assertions.
    #[must_use]
    #[track_caller]
    fn or_bug(self) -> Self;
}

impl<T> OrBug for Option<T> {
    fn or_bug(self) -> Self {
        if self.is_none() {
            let at = Location::caller();
            tracing::error!(
                id = "entry_missing", %at,
                "An entry that must exist is missing; please report this bug, and restart the node if a build hangs"
            );
        }
        debug_assert!(self.is_some(), "an entry that must exist is missing");
        self
    }
}

#[cfg(all(test, debug_assertions))]
#[test]
#[should_panic = "must exist"]
fn missing_entry_fails_tests() {
    let _ = None::<()>.or_bug();
}
