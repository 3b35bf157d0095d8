//! A worker's offers and an action's requests, as lines of `NAME=VALUE` with a blank line between
//! them. As many such actions fit on the worker as its capacity says, and at least one.

#![no_main]

use std::iter::repeat_n;

use bbb_platform::counted::Inventory;
use libfuzzer_sys::fuzz_target;

fn properties(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.lines().filter_map(|line| line.split_once('='))
}

fuzz_target!(|text: &str| {
    let (offered, required) = text.split_once("\n\n").unwrap_or((text, text));
    let inventory = Inventory::of(properties(offered));
    let claim = inventory.claim(properties(required));
    let capacity = inventory.capacity_for(&claim).unwrap_or(u64::MAX);
    assert!(capacity > 0);
    for running in 0..4 {
        assert_eq!(inventory.fits(&claim, repeat_n(&claim, running)), (running as u64) < capacity);
    }
});
