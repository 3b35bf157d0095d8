//! Identifies the invocation attempts that share an invocation id, as when CI repeats a step with
//! the same `--invocation_id`. The row index, the stored build events and the web UI's URLs use
//! these ids.

use std::fmt;

/// The most attempts of one invocation id that are told apart. Older ones have no page.
pub const MAX_INVOCATION_ATTEMPTS: usize = 20;

/// One start of a build tool. Its text is `INVOCATION` for the latest attempt, and
/// `INVOCATION~START_MS` for any attempt.
///
/// Stored rows hold only the invocation id, because a node that records an action cannot know of
/// other attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvocationAttemptId<'a> {
    /// The id that the client sent.
    pub invocation: &'a str,
    /// When the attempt began, in Unix milliseconds by the client's clock. `None` means the latest
    /// attempt.
    pub start_ms: Option<u64>,
}

impl<'a> InvocationAttemptId<'a> {
    /// Text without a start time at its end is an invocation id.
    pub fn parse(text: &'a str) -> Self {
        let with_start = text.rsplit_once('~').and_then(|(invocation, digits)| {
            // `Display` pads the milliseconds to 13 digits.
            let is_time = digits.len() == 13 && digits.bytes().all(|byte| byte.is_ascii_digit());
            is_time.then(|| Self { invocation, start_ms: digits.parse().ok() })
        });
        with_start.unwrap_or(Self { invocation: text, start_ms: None })
    }
}

impl fmt::Display for InvocationAttemptId<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.invocation)?;
        self.start_ms.map_or(Ok(()), |start_ms| write!(formatter, "~{start_ms:013}"))
    }
}

/// The id of a build in what a user pasted: the id itself, or the link to any page of the build.
pub fn build_id_in(text: &str) -> &str {
    let link = text.split_once("/i/").or_else(|| text.split_once("/invocation/"));
    link.and_then(|(_, rest)| rest.split(['/', '?', '#', '.']).next()).unwrap_or(text).trim()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_what_it_writes_and_leaves_other_ids_whole() {
        for start_ms in [None, Some(7), Some(1_798_333_008_866)] {
            let run = InvocationAttemptId { invocation: "job~7", start_ms };
            assert_eq!(InvocationAttemptId::parse(&run.to_string()), run);
        }
    }
}
