//! Escapes instance names for use in disk paths and bucket keys.

use std::fmt::Write as _;

use bbb_digest::{Digest, Function, InstanceName};

/// Longer escaped names are truncated and hashed.
const MAX_SEGMENT_LEN: usize = 180;

/// Encodes an instance name as one segment of a path or key. Distinct names get distinct segments.
///
/// Bytes other than letters, digits, `_`, `-` and non-leading dots become `escape` and two hex
/// digits. The empty name becomes a lone `escape`. An overlong name is truncated and ends in
/// `escape`, `~` and its SHA-256, a sequence that escaping never produces.
pub fn segment(instance: &InstanceName, escape: char) -> String {
    let name = instance.as_str();
    if name.is_empty() {
        return escape.to_string();
    }
    let mut segment = String::with_capacity(name.len());
    for (at, byte) in name.bytes().enumerate() {
        let plain =
            byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-') || byte == b'.' && at > 0;
        if plain {
            segment.push(char::from(byte));
        } else {
            // Writing to a string cannot fail.
            let _ = write!(segment, "{escape}{byte:02X}");
        }
    }
    if segment.len() > MAX_SEGMENT_LEN {
        // Leaves room for `escape`, `~` and 64 hex digits.
        segment.truncate(MAX_SEGMENT_LEN - 66);
        segment.push(escape);
        segment.push('~');
        segment.push_str(Digest::of(Function::Sha256, name.as_bytes()).hex().as_str());
    }
    segment
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn similar_names_get_distinct_segments() {
        let long = |end: char| "ä".repeat(127) + &end.to_string();
        let names = [
            "",
            "a",
            "A",
            "a/b",
            "a%2Fb",
            "%",
            "%25",
            ".a",
            "a.",
            "...",
            "a~",
            &long('x'),
            &long('y'),
        ];
        let mut seen = HashMap::new();
        for name in names {
            let segment = segment(&name.parse().unwrap(), '%');
            assert!(
                segment.len() <= MAX_SEGMENT_LEN
                    && !segment.contains('/')
                    && !segment.starts_with('.')
            );
            assert_eq!(seen.insert(segment, name), None);
        }
    }

    proptest! {
        #[test]
        fn different_names_never_share_a_segment(one in ".{0,80}", other in ".{0,80}") {
            if let (Ok(one), Ok(other)) = (one.parse::<InstanceName>(), other.parse::<InstanceName>()) {
                for escape in ['%', '!'] {
                    prop_assert_eq!(segment(&one, escape) == segment(&other, escape), one == other);
                }
            }
        }
    }
}
