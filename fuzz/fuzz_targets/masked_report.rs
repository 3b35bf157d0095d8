//! No report keeps a secret, and one without it stays as it is.
#![no_main]

use bbb_masking::{Extent, Secrets};
use libfuzzer_sys::fuzz_target;

const SECRET: &str = "a<é";

fuzz_target!(|report: &[u8]| {
    let mut masked = Vec::new();
    Secrets::new([SECRET], Extent::Parts).copy(report, &mut masked).unwrap();
    let text = String::from_utf8_lossy(&masked);
    assert!(!text.contains(SECRET) && !text.contains("a&lt;é"));
    assert!(masked == report || text.contains("***"));
});
