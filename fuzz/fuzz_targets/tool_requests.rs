//! Any path names a tool's key or none, and any `Range` lies within the body.

#![no_main]

use bbb_tool_caches::{ByteRange, Target};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let text = String::from_utf8_lossy(bytes);
    if let Some(target) = Target::of(&text) {
        assert!(text.ends_with(target.key));
        let _valid_or_not = target.instance();
    }
    if let ByteRange::Part(part) = ByteRange::parse(&text, 1000) {
        assert!(part.start < part.end && part.end <= 1000);
    }
});
