//! Masks a file while it is sent, in pieces of bounded size.
//!
//! A log gets all rules. In other text, only the known values of secrets are replaced, because the
//! rules that go by a name would damage sources and outputs that hold no secret.

use bbb_action_diff::MASK;
use bbb_masking::Masker;
use bbb_store::Error;
use bytes::Bytes;
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream, Fuse},
};

use super::Secrets;
use crate::memo::blocking;

/// The least size of a piece, unless the file ends.
const PIECE_BYTES: usize = 1 << 20;
const XML_MASK: &str = "&lt;redacted&gt;";

pub(crate) type Chunks = BoxStream<'static, Result<Bytes, Error>>;

struct FileMask {
    secrets: Secrets,
    /// Masks the known values.
    values: Masker,
    /// The end of a log's last piece, in which the rules may not see a secret yet.
    unfinished_line: Vec<u8>,
    is_log: bool,
    is_xml: bool,
}

/// Whether a file of this name holds what a command has printed.
pub(crate) fn is_log(name: &str) -> bool {
    ["stdout", "stderr", ".log", "test.xml"].iter().any(|end| name.ends_with(end))
}

/// The content of the file `name` without its secrets.
pub(crate) fn masked(chunks: Chunks, name: &str, secrets: Secrets) -> Chunks {
    let is_xml = name.ends_with(".xml");
    let mask = FileMask {
        values: secrets.rules().secrets.search().masker(if is_xml { XML_MASK } else { MASK }),
        secrets,
        unfinished_line: Vec::new(),
        is_log: is_log(name),
        is_xml,
    };
    let next = async |(mut chunks, mut mask): (Fuse<Chunks>, FileMask)| {
        if chunks.is_done() {
            return Ok(None);
        }
        let mut piece = Vec::new();
        while piece.len() < PIECE_BYTES
            && let Some(chunk) = chunks.try_next().await?
        {
            piece.extend_from_slice(&chunk);
        }
        let is_last = chunks.is_done();
        let masked = blocking(move || (mask.push(&piece, is_last), mask)).await;
        let (output, mask) = masked
            .map_err(|error| Error::unavailable("masking", std::io::Error::other(error.detail)))?;
        Ok(Some((Bytes::from(output), (chunks, mask))))
    };
    stream::try_unfold((chunks.fuse(), mask), next).boxed()
}

impl FileMask {
    /// Takes the next piece of the file, and returns the masked bytes that can be sent now.
    fn push(&mut self, piece: &[u8], is_last: bool) -> Vec<u8> {
        let mut text = std::mem::take(&mut self.unfinished_line);
        text.extend(self.values.push(piece));
        if is_last {
            text.extend(self.values.finish());
        }
        if !self.is_log {
            return text;
        }
        let line_end = text.iter().rposition(|byte| *byte == b'\n');
        if let Some(end) = line_end.filter(|end| !is_last && *end > text.len() / 2) {
            self.unfinished_line = text.split_off(end + 1);
        }
        let masked = self.secrets.output(&text);
        // Bytes that are not UTF-8 stay, unless the rules have changed the piece.
        if masked == String::from_utf8_lossy(&text) {
            return text;
        }
        if self.is_xml { masked.replace(MASK, XML_MASK) } else { masked }.into_bytes()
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
        for before in [PIECE_BYTES - 12, PIECE_BYTES - 28] {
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
