//! Any bytes are refused as a read set, or give one whose stored form is stable. Any bytes have a
//! command key.
#![no_main]

use bbb_digest::{Function, InstanceName};
use bbb_reads::{CommandKey, ReadSet};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    CommandKey::of(&InstanceName::default(), Function::Sha256, bytes);
    if let Some(stored) = ReadSet::decode(bytes).map(|set| set.encode()) {
        assert!(stored.len() <= bytes.len());
        assert_eq!(ReadSet::decode(&stored).map(|set| set.encode()), Some(stored));
    }
});
