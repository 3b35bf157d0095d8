//! Bazel's worker protocol (`worker_protocol.proto`), without multiplexing and cancellation. Pure.
//!
//! A protobuf message follows its length as a varint. JSON objects follow each other, in protobuf's mapping.

use std::fmt;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use prost::Message;
use serde::Deserialize;
use serde_json::json;

/// The longest response, which is mostly the tool's messages.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// The first bytes that a protobuf response can have: the tags of its three fields.
const TAGS: [u8; 3] = [0x08, 0x12, 0x18];

/// A longer JSON response is parsed only when it could be complete, so that the time stays linear.
const EAGER_JSON_BYTES: usize = 4 << 10;

/// How requests and responses are encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Bazel's default.
    Protobuf,
    /// For tools with `requires-worker-protocol=json`.
    Json,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WorkRequest {
    #[prost(string, repeated, tag = "1")]
    pub(super) arguments: Vec<String>,
    #[prost(message, repeated, tag = "2")]
    pub(super) inputs: Vec<Input>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Input {
    #[prost(string, tag = "1")]
    pub(super) path: String,
    /// The hash as lowercase hex digits.
    #[prost(bytes = "vec", tag = "2")]
    pub(super) digest: Vec<u8>,
}

/// A tool's answer to a request.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct WorkResponse {
    /// What the tool would have exited with.
    #[prost(int32, tag = "1")]
    pub exit_code: i32,
    /// What it would have printed.
    #[prost(bytes = "vec", tag = "2")]
    pub output: Vec<u8>,
    #[prost(int32, tag = "3")]
    request_id: i32,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct JsonResponse {
    #[serde(alias = "exit_code")]
    exit_code: Option<i32>,
    output: Option<String>,
    #[serde(alias = "request_id")]
    request_id: Option<i32>,
    #[serde(rename = "wasCancelled", alias = "was_cancelled")]
    was_cancelled: Option<bool>,
}

/// Bytes that are not exactly one response, whatever follows them.
#[derive(Debug, PartialEq, Eq)]
pub struct NoResponse;

impl Protocol {
    /// The protocol for a value of `persistentWorkerProtocol`.
    pub(super) fn named(name: &str) -> Option<Self> {
        match name {
            "proto" => Some(Self::Protobuf),
            "json" => Some(Self::Json),
            _ => None,
        }
    }

    pub(super) fn encode(self, request: &WorkRequest) -> Vec<u8> {
        match self {
            Self::Protobuf => request.encode_length_delimited_to_vec(),
            Self::Json => {
                let input = |it: &Input| json!({ "path": it.path, "digest": BASE64_STANDARD.encode(&it.digest) });
                let inputs: Vec<_> = request.inputs.iter().map(input).collect();
                let request =
                    json!({ "arguments": request.arguments, "inputs": inputs, "requestId": 0 });
                format!("{request}\n").into_bytes()
            }
        }
    }

    /// Decodes all that a tool has written since a request. `None` if more may complete it.
    ///
    /// # Errors
    /// As early as possible, so that nobody waits for the rest of what only looks like a length.
    pub fn decode(self, received: &[u8]) -> Result<Option<WorkResponse>, NoResponse> {
        let response = match self {
            _ if received.len() > MAX_RESPONSE_BYTES => return Err(NoResponse),
            Self::Protobuf => decode_protobuf(received)?,
            Self::Json => decode_json(received.trim_ascii())?,
        };
        match response {
            Some(response) if response.request_id != 0 => Err(NoResponse),
            response => Ok(response),
        }
    }
}

fn decode_protobuf(mut received: &[u8]) -> Result<Option<WorkResponse>, NoResponse> {
    // Four bytes hold every length that is allowed. In all but the last, the highest bit is set.
    if received.len() < 4 && received.iter().all(|byte| byte & 0x80 != 0) {
        return Ok(None);
    }
    let len = prost::decode_length_delimiter(&mut received).map_err(|_| NoResponse)?;
    let is_plausible = received.first().is_none_or(|tag| TAGS.contains(tag));
    if !is_plausible || len > MAX_RESPONSE_BYTES || received.len() > len {
        return Err(NoResponse);
    }
    (received.len() == len)
        .then(|| WorkResponse::decode(received))
        .transpose()
        .map_err(|_| NoResponse)
}

fn decode_json(received: &[u8]) -> Result<Option<WorkResponse>, NoResponse> {
    if received.first().is_some_and(|first| *first != b'{') {
        return Err(NoResponse);
    }
    if received.len() > EAGER_JSON_BYTES && !received.ends_with(b"}") {
        return Ok(None);
    }
    match serde_json::from_slice::<JsonResponse>(received) {
        Ok(json) if json.was_cancelled != Some(true) => Ok(Some(WorkResponse {
            exit_code: json.exit_code.unwrap_or(0),
            output: json.output.unwrap_or_default().into_bytes(),
            request_id: json.request_id.unwrap_or(0),
        })),
        Err(error) if error.is_eof() => Ok(None),
        _ => Err(NoResponse),
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Protobuf => "protobuf",
            Self::Json => "JSON",
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{Protocol::*, *};

    #[test]
    fn requests_are_as_bazel_encodes_them() {
        let inputs = vec![Input { path: "a".into(), digest: b"0f".to_vec() }];
        let request = WorkRequest { arguments: vec!["-\"".into()], inputs };
        assert_eq!(Protobuf.encode(&request), b"\x0d\x0a\x02-\"\x12\x07\x0a\x01a\x12\x020f");
        let json: serde_json::Value = serde_json::from_slice(&Json.encode(&request)).unwrap();
        let inputs = json!([{ "path": "a", "digest": "MGY=" }]);
        assert_eq!(json, json!({ "arguments": ["-\""], "inputs": inputs, "requestId": 0 }));
    }

    #[test]
    fn other_output_is_recognised_at_once() {
        for text in ["{\"", "{}", "{\n", "Starting", "\n\0", "\0\0", "\x02\x18\x01"] {
            assert_eq!(Protobuf.decode(text.as_bytes()), Err(NoResponse), "{text:?}");
        }
        for text in ["\0", "S", "[]", "{}{}", "{\"requestId\":1}", "{\"level\":\"info\"}"] {
            assert_eq!(Json.decode(text.as_bytes()), Err(NoResponse), "{text:?}");
        }
    }

    #[test]
    fn defaults_may_be_left_out() {
        assert_eq!(Protobuf.decode(b"\0"), Ok(Some(WorkResponse::default())));
        for text in ["{}", "\n{\n \"exit_code\": null,\r\n \"wasCancelled\": false }\n"] {
            assert_eq!(Json.decode(text.as_bytes()), Ok(Some(WorkResponse::default())), "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn a_response_is_decoded_exactly_when_it_is_complete(exit_code: i32, output in ".{0,200}") {
            let json = json!({ "exitCode": exit_code, "output": output }).to_string().into_bytes();
            let response = WorkResponse { exit_code, output: output.into(), request_id: 0 };
            for (protocol, bytes) in [(Protobuf, response.encode_length_delimited_to_vec()), (Json, json)] {
                for len in 0..bytes.len() {
                    prop_assert_eq!(protocol.decode(&bytes[..len]), Ok(None));
                }
                prop_assert_eq!(protocol.decode(&bytes), Ok(Some(response.clone())));
                prop_assert_eq!(protocol.decode(&[&bytes[..], b"x"].concat()), Err(NoResponse));
            }
        }
    }
}
