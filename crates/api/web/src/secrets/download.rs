//! Masks a file while it is sent, in pieces of bounded size.
//!
//! A log gets all rules. In other text, only the known values of secrets are replaced, because the
//! rules that go by a name would damage sources and outputs that hold no secret.

use bbb_build_events::REDACTED;
use bbb_store::Error;
use bytes::Bytes;
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream, Fuse},
};
use regex::bytes::Regex;

use super::{MAX_VALUE_BYTES, Secrets};
use crate::memo::blocking;

/// The least size of a piece, unless the file ends.
const PIECE_BYTES: usize = 1 << 20;
const XML_MASK: &str = "&lt;redacted&gt;";

pub(crate) type Chunks = BoxStream<'static, Result<Bytes, Error>>;

#[derive(Clone)]
struct FileMask {
    secrets: Secrets,
    /// Matches the known values, if there are any.
    values: Option<Regex>,
    is_log: bool,
    is_xml: bool,
}

/// Whether a file of this name holds what a command has printed.
pub(crate) fn is_log(name: &str) -> bool {
    ["stdout", "stderr", ".log", "test.xml"].iter().any(|end| name.ends_with(end))
}

/// The content of the file `name` without its secrets.
pub(crate) fn masked(chunks: Chunks, name: &str, secrets: Secrets) -> Chunks {
    let mask = FileMask {
        values: secrets.values_pattern(),
        secrets,
        is_log: is_log(name),
        is_xml: name.ends_with(".xml"),
    };
    let next = async |(mut chunks, mut piece, mask): (Fuse<Chunks>, Vec<u8>, FileMask)| {
        while piece.len() < PIECE_BYTES
            && let Some(chunk) = chunks.try_next().await?
        {
            piece.extend_from_slice(&chunk);
        }
        if piece.is_empty() {
            return Ok(None);
        }
        let rules = mask.clone();
        let is_last = chunks.is_done();
        let split = blocking(move || rules.split(piece, is_last)).await;
        let (output, rest) = split
            .map_err(|error| Error::unavailable("masking", std::io::Error::other(error.detail)))?;
        Ok(Some((Bytes::from(output), (chunks, rest, mask))))
    };
    stream::try_unfold((chunks.fuse(), Vec::new(), mask), next).boxed()
}

impl FileMask {
    /// The masked start of `piece`, and the rest, in which a secret may have begun.
    fn split(&self, mut piece: Vec<u8>, is_last: bool) -> (Vec<u8>, Vec<u8>) {
        let rest = piece.split_off(if is_last { piece.len() } else { self.cut(&piece) });
        let plain = format!("{REDACTED}>");
        if let Some(values) = &self.values {
            let mask = if self.is_xml { XML_MASK } else { &plain };
            piece = values.replace_all(&piece, mask.as_bytes()).into_owned();
        }
        if self.is_log {
            let text = self.secrets.output(&piece);
            // Bytes that are not UTF-8 stay, unless the rules have changed the piece.
            if text != String::from_utf8_lossy(&piece) {
                piece =
                    if self.is_xml { text.replace(&plain, XML_MASK) } else { text }.into_bytes();
            }
        }
        (piece, rest)
    }

    /// A place outside of all known values, and after a line if one ends in the second half.
    fn cut(&self, piece: &[u8]) -> usize {
        let latest = piece.len() - MAX_VALUE_BYTES;
        let line_end = piece[..latest].iter().rposition(|byte| *byte == b'\n');
        let cut = line_end.filter(|end| *end > latest / 2).map_or(latest, |end| end + 1);
        let mut found = self.values.iter().flat_map(|values| values.find_iter(piece));
        found.find(|value| value.range().contains(&cut)).map_or(cut, |value| value.start())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn sent(name: &str, content: &[u8], password: &str) -> Vec<u8> {
        let chunks = Vec::from_iter(content.chunks(64).map(Bytes::copy_from_slice).map(Ok));
        let secrets = Secrets::default().with_variables(&[("DB_PASSWORD".into(), password.into())]);
        let pieces = masked(stream::iter(chunks).boxed(), name, secrets);
        pieces.try_collect::<Vec<_>>().await.unwrap().concat()
    }

    #[tokio::test]
    async fn masks_a_secret_that_lies_across_pieces_and_loses_nothing() {
        let start = "a line\n".repeat(PIECE_BYTES / 7);
        let log = format!("{start}API_TOKEN=made-up-4242\n{start}no line break");
        let expected = log.replace("made-up-4242", "<redacted>");
        assert!(sent("test.log", log.as_bytes(), "").await == expected.as_bytes());

        let password = "two lines\nof a password";
        for before in [PIECE_BYTES - 12, PIECE_BYTES - MAX_VALUE_BYTES - 12] {
            let text = format!("{}{password}{}", "x".repeat(before), "y".repeat(PIECE_BYTES));
            let expected = text.replace(password, "<redacted>");
            assert!(sent("out", text.as_bytes(), password).await == expected.as_bytes());
        }
    }

    #[tokio::test]
    async fn a_file_that_is_no_log_loses_only_known_values() {
        let source = b"token=abc123456 \xff made-up-4242";
        assert_eq!(sent("a.js", source, "made-up-4242").await, b"token=abc123456 \xff <redacted>");
        assert_eq!(sent("a.log", b"\xff\0 plain", "made-up-4242").await, b"\xff\0 plain");
    }

    #[tokio::test]
    async fn a_report_loses_an_escaped_value_and_stays_xml() {
        let xml = br#"<a b="m&amp;de-&quot;up&quot;">m&amp;de-"up"</a>"#;
        let expected = br#"<a b="&lt;redacted&gt;">&lt;redacted&gt;</a>"#;
        assert_eq!(sent("test.xml", xml, r#"m&de-"up""#).await, expected);
    }
}
