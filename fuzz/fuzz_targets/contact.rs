//! Parses arbitrary node announcements and member list keys.
#![no_main]

use bbb_membership::hostile::{check_contact, check_entry_name};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    check_contact(bytes);
    if let Ok(text) = str::from_utf8(bytes) {
        check_entry_name(text);
    }
});
