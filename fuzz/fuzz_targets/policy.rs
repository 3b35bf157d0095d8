//! A policy file is accepted, or refused with one of its lines.

#![no_main]

use bbb_access::PolicyFile;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    if let Err(error) = PolicyFile::parse(bytes) {
        assert!((1..=bytes.len() + 1).contains(&error.line) && !error.what.is_empty());
    }
});
