//! How a case of a test's `test.xml` appears wherever it is shown: its status, its redacted text,
//! and the link to its history.

use bbb_build_events::{CaseStatus, TestCase};
use bbb_html::{Tone, Url, ansi};

use crate::excerpt::Excerpt;
use crate::secrets::Secrets;

pub(crate) fn label(status: CaseStatus) -> (Tone, &'static str) {
    match status {
        CaseStatus::Passed => (Tone::Good, "Passed"),
        CaseStatus::Failed => (Tone::Bad, "Failed"),
        CaseStatus::Skipped => (Tone::Neutral, "Skipped"),
        CaseStatus::Flaky => (Tone::Warn, "Flaky"),
    }
}

/// The case without secrets and escape sequences.
pub(crate) fn redacted(case: &TestCase, secrets: &Secrets) -> TestCase {
    // XML 1.0 has no escape character, so pytest writes `#x1B`. It is turned back into ESC, so that
    // the colour codes are removed.
    let plain = |text: &str| {
        let screen = secrets.screen(text.replace("#x1B[", "\x1b[").as_bytes());
        screen.text().trim_matches('\n').trim_end().to_owned()
    };
    TestCase {
        suite: secrets.text(&case.suite),
        name: secrets.text(&case.name),
        message: plain(&case.message),
        details: plain(&case.details),
        ..*case
    }
}

/// The message and `lines` lines from each end of the details of a [`redacted`] case.
pub(crate) fn trace(case: &TestCase, lines: usize) -> Excerpt {
    let of = |text: &str| Excerpt::of_trace(&ansi::parse(text.as_bytes()), lines);
    let details = of(&case.details);
    if case.message.lines().all(|line| details.text.contains(line.trim())) {
        return details;
    }
    of(&format!("{}\n{}", case.message, case.details))
}

/// The history of a case. `shard` is where it ran last.
pub(crate) fn url(test: &str, case: &TestCase, shard: u32) -> Url {
    let url = Url::new("/t/case").with("label", test).with("suite", &case.suite);
    let url = url.with("name", &case.name);
    if shard > 1 { url.with("shard", shard) } else { url }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_the_message_once_without_secrets_and_colours() {
        let text = |message: &str, details: &str| {
            let case = TestCase {
                message: message.into(),
                details: details.into(),
                ..TestCase::default()
            };
            trace(&redacted(&case, &Secrets::default()), 1).text
        };
        assert_eq!(text("\x1b[31mTOKEN=abc", "#x1B[1mat a"), "TOKEN=<redacted>\nat a\n");
        assert_eq!(text("no way", "at a\nE  no way"), "at a\nE  no way\n");
        assert_eq!(text("no way", "a\nb\nno way\nc\nd"), "no way\n…\nd\n");
    }
}
