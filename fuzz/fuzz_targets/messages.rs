//! Parses arbitrary bytes as a directory, tree, command and action.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| bbb_reapi::hostile::check_message(bytes));
