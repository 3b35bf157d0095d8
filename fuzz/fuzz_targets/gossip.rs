//! Arbitrary gossip from an authenticated node is handled within bounds.
#![no_main]

use bbb_membership::hostile::check_gossip;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|packet: &[u8]| check_gossip(packet));
