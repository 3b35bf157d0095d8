//! The messages of `GOCACHEPROG`: lines of JSON. The body of a `put` follows its request, as a
//! string in base64.

use std::{
    io::{BufRead, Read},
    path::PathBuf,
};

use anyhow::Context as _;
use base64::{Engine as _, engine::general_purpose::STANDARD, read::DecoderReader};
use bbb_digest::Digest;
use bbb_tool_wire::go::Output;
use chrono::DateTime;
use serde::{Deserialize, Serialize};

const MAX_LINE_BYTES: u64 = 4096;

#[derive(Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Request {
    #[serde(rename = "ID")]
    pub(super) id: i64,
    #[serde(rename = "Command")]
    pub(super) command: Command,
    /// Go's action id, in hex. Go sends it in base64, which [`Request::read`] converts.
    #[serde(rename = "ActionID", default)]
    pub(super) action: String,
    /// In base64, as Go wants it back.
    #[serde(rename = "OutputID", default)]
    pub(super) output_id: String,
    #[serde(rename = "BodySize", default)]
    pub(super) body_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Command {
    Get,
    Put,
    Close,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Response {
    #[serde(rename = "ID")]
    id: i64,
    known_commands: &'static [&'static str],
    miss: bool,
    #[serde(rename = "OutputID")]
    output_id: String,
    size: i64,
    /// When the output was stored. Without it, Go takes the output for new.
    #[serde(skip_serializing_if = "Option::is_none")]
    time: Option<String>,
    disk_path: PathBuf,
}

impl Request {
    /// `None` at the end of the input.
    pub(super) fn read(input: &mut impl BufRead) -> anyhow::Result<Option<Self>> {
        let mut line = String::new();
        while line.trim().is_empty() {
            line.clear();
            if input.take(MAX_LINE_BYTES).read_line(&mut line)? == 0 {
                return Ok(None);
            }
        }
        let request: Self = serde_json::from_str(&line)
            .context("stdin has no request of Go; name this command in GOCACHEPROG")?;
        let action = STANDARD.decode(&request.action).context("ActionID is not base64")?;
        Ok(Some(Self { action: const_hex::encode(action), ..request }))
    }
}

/// Gives `store` the decoded body of a `put`. It must read all of it, and return its digest.
pub(super) fn read_body(
    input: &mut impl BufRead,
    size_bytes: u64,
    store: impl FnOnce(&mut dyn Read) -> anyhow::Result<Digest>,
) -> anyhow::Result<Digest> {
    if size_bytes == 0 {
        return store(&mut std::io::empty());
    }
    input.skip_until(b'"')?;
    let encoded = input.take(size_bytes.div_ceil(3).saturating_mul(4));
    let digest = store(&mut DecoderReader::new(encoded, &STANDARD))?;
    let is_whole = digest.size_bytes() == size_bytes && input.skip_until(b'"')? == 1;
    anyhow::ensure!(is_whole, "the body of a put does not have its BodySize");
    Ok(digest)
}

impl Response {
    pub(super) fn capabilities() -> Self {
        Self { known_commands: &["get", "put", "close"], ..Self::default() }
    }

    pub(super) fn to(id: i64) -> Self {
        Self { id, ..Self::default() }
    }

    pub(super) fn miss(id: i64) -> Self {
        Self { miss: true, ..Self::to(id) }
    }

    pub(super) fn found(id: i64, output: &Output, disk_path: PathBuf) -> Self {
        let time = DateTime::from_timestamp_nanos(output.made_at_ns.cast_signed());
        let time = Some(time.to_rfc3339());
        Self {
            output_id: output.id.clone(),
            size: output.blob.size,
            time,
            disk_path,
            ..Self::to(id)
        }
    }

    /// Writes one line to stdout, which no other thread interrupts.
    pub(super) fn send(&self) {
        // `LocalCache::open` has checked that paths are UTF-8, so serializing cannot fail.
        crate::print(&(serde_json::to_string(self).unwrap_or_default() + "\n"));
    }
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;
    use proptest::prelude::*;

    use super::*;

    fn hash(body: &mut dyn Read) -> anyhow::Result<Digest> {
        let mut bytes = Vec::new();
        body.read_to_end(&mut bytes)?;
        Ok(Digest::of(Function::Sha256, &bytes))
    }

    proptest! {
        #[test]
        fn a_put_is_read_whole_or_refused(body: Vec<u8>, error in 0..3_u64, junk: Vec<u8>) {
            let size = body.len() as u64 + error;
            let encoded = if body.is_empty() { String::new() } else { format!("\"{}\"\n", STANDARD.encode(&body)) };
            let text = format!(
                "{{\"ID\":1,\"Command\":\"put\",\"ActionID\":\"/w==\",\"BodySize\":{size}}}\n\n{encoded}{{\"ID\":2,\"Command\":\"close\"}}\n"
            );
            let mut input = text.as_bytes();
            let request = Request::read(&mut input).unwrap().unwrap();
            prop_assert_eq!(&request.action, "ff");
            let digest = read_body(&mut input, request.body_bytes, hash).ok();
            prop_assert_eq!(digest, (error == 0).then(|| Digest::of(Function::Sha256, &body)));
            if error == 0 {
                prop_assert_eq!(Request::read(&mut input).unwrap().unwrap().command, Command::Close);
            }
            let _must_not_panic = Request::read(&mut &*junk);
        }
    }
}
