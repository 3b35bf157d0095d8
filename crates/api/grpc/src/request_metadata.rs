//! Parses REAPI's `RequestMetadata` header, and detects the clients that need workarounds.

use base64::{Engine as _, engine::DecodePaddingMode, engine::general_purpose as engines};
use bbb_build_events::repair_encoding;
use bbb_reapi::{REQUEST_METADATA_HEADER, RequestMetadata};
use http::{HeaderMap, HeaderValue};

/// gRPC writes base64 without padding, and takes it with and without.
const BASE64: engines::GeneralPurpose = engines::GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    engines::GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// The name from before version 2 of the API, which Pants 2.17 sends.
const OLD_HEADER: &str = "google.devtools.remoteexecution.v1test.requestmetadata-bin";

/// Parses the header. A missing or malformed header gives the default.
pub(crate) fn of(headers: &HeaderMap) -> RequestMetadata {
    parse(headers.get(REQUEST_METADATA_HEADER).or_else(|| headers.get(OLD_HEADER)))
}

/// As [`of`], for the header's value.
pub(crate) fn parse(header: Option<&HeaderValue>) -> RequestMetadata {
    let bytes = header.and_then(|header| BASE64.decode(header.as_bytes()).ok());
    let mut metadata = bytes.map(|bytes| RequestMetadata::decode(&bytes)).unwrap_or_default();
    if is_bazel(&metadata) {
        repair_encoding(&mut metadata.target);
        repair_encoding(&mut metadata.mnemonic);
    }
    metadata
}

/// Whether the client is Bazel.
pub(crate) fn is_bazel(metadata: &RequestMetadata) -> bool {
    metadata.tool.split(' ').next() == Some("bazel")
}

/// Whether the client is Buck2.
pub(crate) fn is_buck2(metadata: &RequestMetadata) -> bool {
    metadata.tool.split(' ').next() == Some("buck2")
}

/// Whether Bazel uploads a file that build events name. It does so even if it uploads no results.
pub(crate) fn is_for_build_events(metadata: &RequestMetadata) -> bool {
    metadata.action_id == "bes-upload"
}

/// Whether the client may be a Bazel older than this major and minor version. Rolling and
/// development builds count as older, because their version says too little.
pub(crate) fn is_bazel_before(metadata: &RequestMetadata, version: (u32, u32)) -> bool {
    let release = || {
        let text = metadata.tool.strip_prefix("bazel ").filter(|text| !text.contains("-pre"))?;
        let mut numbers = text.split('.').map(|number| number.parse::<u32>().ok());
        Some((numbers.next()??, numbers.next()??))
    };
    is_bazel(metadata) && release().is_none_or(|release| release < version)
}

#[cfg(test)]
mod tests {
    use bbb_reapi::proto::reapi;
    use prost::Message as _;

    use super::*;

    #[test]
    fn takes_bazel_for_old_unless_its_version_says_otherwise() {
        let is_old = |tool: &str| {
            is_bazel_before(&RequestMetadata { tool: tool.into(), ..Default::default() }, (8, 2))
        };
        for old in ["bazel", "bazel 7.6.1- (@non-git)", "bazel 8.1.1", "bazel 9.0.0-pre.20250121.1"]
        {
            assert!(is_old(old), "{old}");
        }
        for other in ["", "bazel 8.2.0rc1", "bazel 8.10.0", "bazel 10.0.0", "bazel-remote 2.4.0"] {
            assert!(!is_old(other), "{other}");
        }
    }

    #[test]
    fn decodes_a_label_that_bazel_has_encoded_twice() {
        let message = reapi::RequestMetadata {
            tool_details: Some(reapi::ToolDetails {
                tool_name: "bazel".into(),
                ..Default::default()
            }),
            target_id: "//:cafÃ©".into(),
            ..Default::default()
        };
        let text = engines::STANDARD.encode(message.encode_to_vec());
        let header = (REQUEST_METADATA_HEADER.parse().unwrap(), text.parse().unwrap());
        assert_eq!(of(&HeaderMap::from_iter([header])).target, "//:café");
    }

    #[test]
    fn reads_it_with_and_without_padding() {
        let target_id = "//a:b".to_owned();
        let message = reapi::RequestMetadata { target_id, ..Default::default() }.encode_to_vec();
        for text in [engines::STANDARD.encode(&message), engines::STANDARD_NO_PAD.encode(&message)]
        {
            let headers = HeaderMap::from_iter([(
                REQUEST_METADATA_HEADER.parse().unwrap(),
                text.parse().unwrap(),
            )]);
            assert_eq!(of(&headers).target, "//a:b");
        }
        assert_eq!(of(&HeaderMap::new()), RequestMetadata::default());
    }
}
