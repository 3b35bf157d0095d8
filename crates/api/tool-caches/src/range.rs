//! Parses the HTTP `Range` header (RFC 9110, section 14) for partial downloads.

use std::ops::Range;

/// The part of a body that a request asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ByteRange {
    /// All of it. A header that is malformed or has several ranges is ignored, as the RFC allows.
    Whole,
    /// These bytes, of which there is at least one.
    Part(Range<u64>),
    /// Bytes that the body does not have.
    Unsatisfiable,
}

impl ByteRange {
    /// Applies the value of the header to a body of `size_bytes`.
    pub fn parse(header: &str, size_bytes: u64) -> Self {
        match bounds(header, size_bytes) {
            None => Self::Whole,
            Some(part) if part.is_empty() => Self::Unsatisfiable,
            Some(part) => Self::Part(part),
        }
    }
}

fn bounds(header: &str, size_bytes: u64) -> Option<Range<u64>> {
    let number = |text: &str| {
        let is_number = !text.is_empty() && text.bytes().all(|it| it.is_ascii_digit());
        is_number.then(|| text.parse().unwrap_or(u64::MAX))
    };
    Some(match header.strip_prefix("bytes=")?.trim().split_once('-')? {
        ("", length) => size_bytes.saturating_sub(number(length)?)..size_bytes,
        (first, "") => number(first)?..size_bytes,
        (first, last) => {
            let first = number(first)?;
            let last = number(last).filter(|last| *last >= first)?;
            first..last.saturating_add(1).min(size_bytes)
        }
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{ByteRange::*, *};

    #[test]
    fn each_form_selects_its_bytes() {
        for (header, expected) in [
            ("bytes=2-4", Part(2..5)),
            ("bytes=2-", Part(2..10)),
            ("bytes=-3", Part(7..10)),
            ("bytes=0-99999999999999999999999", Part(0..10)),
            ("bytes=10-", Unsatisfiable),
            ("bytes=-0", Unsatisfiable),
            ("bytes=4-2", Whole),
            ("bytes=1-2,4-5", Whole),
            ("lines=1-2", Whole),
        ] {
            assert_eq!(ByteRange::parse(header, 10), expected, "{header}");
        }
    }

    proptest! {
        #[test]
        fn a_part_lies_within_the_body(header in "bytes=[0-9]{0,2}[-,+ ][0-9]{0,21}", size in 0..99_u64) {
            if let Part(part) = ByteRange::parse(&header, size) {
                prop_assert!(part.start < part.end && part.end <= size);
            }
        }
    }
}
