//! Every resource name that parses survives printing and parsing again.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|name: &str| bbb_reapi::hostile::check_resource_name(name));
