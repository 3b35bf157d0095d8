//! Parses arbitrary names of segments and tombstones. The contents of objects are left to zstd,
//! JSON and Parquet.
#![no_main]

use bbb_row_archive::{Segment, Tombstone};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let name = String::from_utf8_lossy(bytes);
    assert!(Segment::parse(&name).is_none_or(|segment| segment.to_string() == name));
    assert!(Tombstone::parse(&name).is_none_or(|tombstone| tombstone.to_string() == name));
});
