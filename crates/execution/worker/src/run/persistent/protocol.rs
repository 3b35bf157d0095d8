//! Encodes requests and decodes responses of Bazel's persistent worker protocol
//! (`worker_protocol.proto`), without multiplexing and cancellation.
//!
//! A protobuf message follows its length as a varint. JSON objects follow each other, in protobuf's
//! mapping.

mod json;

use std::fmt;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use prost::Message;
use serde_json::json;

/// The longest response, which is mostly the tool's messages.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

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
    /// The exit code of the request.
    #[prost(int32, tag = "1")]
    pub exit_code: i32,
    /// The tool's messages, which become the action's stderr.
    #[prost(bytes = "vec", tag = "2")]
    pub output: Vec<u8>,
    // Bazel does not look at the `request_id`, tag 3, without multiplexing.
    #[prost(bool, tag = "4")]
    was_cancelled: bool,
}

/// Bytes that are not exactly one response, whatever follows them.
#[derive(Debug, PartialEq, Eq)]
pub struct MalformedResponse;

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
    /// If the bytes cannot become a response. This is detected early, so that the caller does not
    /// wait for the rest of text that only looks like a length.
    pub fn decode(self, received: &[u8]) -> Result<Option<WorkResponse>, MalformedResponse> {
        let response = match self {
            _ if received.len() > MAX_RESPONSE_BYTES => return Err(MalformedResponse),
            Self::Protobuf => decode_protobuf(received)?,
            Self::Json => decode_json(received)?,
        };
        match response {
            Some(response) if response.was_cancelled => Err(MalformedResponse),
            response => Ok(response),
        }
    }
}

fn decode_protobuf(mut received: &[u8]) -> Result<Option<WorkResponse>, MalformedResponse> {
    // Four bytes hold every length that is allowed. In all but the last, the highest bit is set.
    if received.len() < 4 && received.iter().all(|byte| byte & 0x80 != 0) {
        return Ok(None);
    }
    let len = prost::decode_length_delimiter(&mut received).map_err(|_| MalformedResponse)?;
    let is_plausible = received.first().is_none_or(|tag| can_begin_field(*tag));
    if !is_plausible || len > MAX_RESPONSE_BYTES || received.len() > len {
        return Err(MalformedResponse);
    }
    (received.len() == len)
        .then(|| WorkResponse::decode(received))
        .transpose()
        .map_err(|_| MalformedResponse)
}

/// Whether a tag can begin with this byte. Its lowest three bits are the wire type, which must suit
/// the field number in the bits above: fields 1, 3 and 4 are varints, and 2 is bytes.
fn can_begin_field(byte: u8) -> bool {
    match byte >> 3 {
        0 => false,
        1 | 3 | 4 => byte.is_multiple_of(8),
        2 => byte % 8 == 2,
        _ => matches!(byte % 8, 0 | 1 | 2 | 5),
    }
}

fn decode_json(received: &[u8]) -> Result<Option<WorkResponse>, MalformedResponse> {
    if received.len() > EAGER_JSON_BYTES && !received.trim_ascii_end().ends_with(b"}") {
        return Ok(None);
    }
    json::decode(received)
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
        for text in ["{\"", "{\n", "Starting", "\n\0", "\0\0", "\x02\x20\x01"] {
            assert_eq!(Protobuf.decode(text.as_bytes()), Err(MalformedResponse), "{text:?}");
        }
        for text in [
            "\0",
            "S",
            "[]",
            "{}{}",
            "{exitCode:1.5}",
            "{exitCode:1,exitCode:0}",
            "{output:[",
            "{wasCancelled:true}",
        ] {
            assert_eq!(Json.decode(text.as_bytes()), Err(MalformedResponse), "{text:?}");
        }
    }

    #[test]
    fn defaults_may_be_left_out() {
        assert_eq!(Protobuf.decode(b"\0"), Ok(Some(WorkResponse::default())));
        for text in ["{}", "\n{\n \"exit_code\": null,\r\n \"wasCancelled\": false }\n"] {
            assert_eq!(Json.decode(text.as_bytes()), Ok(Some(WorkResponse::default())), "{text:?}");
        }
    }

    #[test]
    fn what_bazel_accepts_is_a_response() {
        let cases: [(_, &[u8], &[u8]); 7] = [
            (Protobuf, b"\x09\x2a\x01x\x20\x00\x18\x07\x08\x02", b""),
            (Json, br#"{"took":[1,{"a":"}"},,NaN],"requestId":7,"exitCode":"2"}"#, b""),
            (Json, br#"{"exitCode":2.0,"output":15}"#, b"15"),
            (Json, b"\xef\xbb\xbf# a\n// b\n{exitCode=2; /* } */ 'output'=>'\\'\"'}", b"'\""),
            (Json, b"{\"exitCode\":2,\"output\":\"\x1b[1m\n\xff\"}", b"\x1b[1m\n\xff"),
            (Json, br#"{exitCode:2,output:"\ud83d\ude00\ud83d"}"#, "\u{1f600}\u{fffd}".as_bytes()),
            (Json, br#"{"exit_code":2,"output":"null"}"#, b"null"),
        ];
        for (protocol, bytes, output) in cases {
            let expected =
                WorkResponse { exit_code: 2, output: output.into(), was_cancelled: false };
            assert_eq!(protocol.decode(bytes), Ok(Some(expected)), "{}", bytes.escape_ascii());
            for start in (0..bytes.len()).map(|len| &bytes[..len]) {
                assert_eq!(protocol.decode(start), Ok(None), "{}", start.escape_ascii());
            }
        }
    }

    #[test]
    fn nesting_is_bounded() {
        let deep = format!("{{a:{}}}", "[".repeat(1 << 20));
        assert_eq!(Json.decode(deep.as_bytes()), Err(MalformedResponse));
    }

    proptest! {
        #[test]
        fn no_further_byte_makes_malformed_json_a_response(text in r#"\{(output|exitCode|[\[\]{}:=>,;'"\\/*#u1 \n]){0,30}"#) {
            let is_malformed = (0..=text.len()).map(|len| Json.decode(&text.as_bytes()[..len]).is_err());
            prop_assert!(is_malformed.is_sorted());
        }

        #[test]
        fn a_response_is_decoded_exactly_when_it_is_complete(exit_code: i32, output in "(?s).{0,200}") {
            let json = json!({ "exitCode": exit_code, "output": output }).to_string().into_bytes();
            let response = WorkResponse { exit_code, output: output.into(), was_cancelled: false };
            for (protocol, bytes) in [(Protobuf, response.encode_length_delimited_to_vec()), (Json, json)] {
                for len in 0..bytes.len() {
                    prop_assert_eq!(protocol.decode(&bytes[..len]), Ok(None));
                }
                prop_assert_eq!(protocol.decode(&bytes), Ok(Some(response.clone())));
                prop_assert_eq!(protocol.decode(&[&bytes[..], b"x"].concat()), Err(MalformedResponse));
            }
        }
    }
}
