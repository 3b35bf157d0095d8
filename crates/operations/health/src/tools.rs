//! The health checks for interchangeable workers whose sandboxes or architectures differ. An
//! action's cached result would then depend on the worker that ran it. `fleet.rs` calls them.

use std::collections::BTreeMap;

use bbb_platform::{
    ADMITTED_BY,
    names::{ARCH, OS_FAMILY},
};
use bbb_scheduler::WorkerOffer;

/// Describes the first two workers that can get the same action and have different architectures.
pub(super) fn mixed_architectures<'a>(
    offers: impl Iterator<Item = &'a WorkerOffer>,
) -> Option<String> {
    let known = offers.filter_map(|offer| Some((offer, property(offer, ARCH)?)));
    first_mismatch(known, "is", |offer, architecture| offer.satisfies((ARCH, architecture)))
}

/// Describes the first two workers that can get the same action and give it different sandboxes.
pub(super) fn mixed_sandboxes<'a>(offers: impl Iterator<Item = &'a WorkerOffer>) -> Option<String> {
    let known = offers.map(|offer| (offer, &*offer.sandbox_flags)).filter(|(_, it)| !it.is_empty());
    first_mismatch(known, "has", |offer, flags| offer.sandbox_flags == flags)
}

/// Compares each worker with the value of the first worker of its pool.
fn first_mismatch<'a>(
    values: impl Iterator<Item = (&'a WorkerOffer, &'a str)>,
    verb: &str,
    agrees: fn(&WorkerOffer, &str) -> bool,
) -> Option<String> {
    let mut first_of_pool = BTreeMap::new();
    for (offer @ WorkerOffer { platform, name, .. }, value) in values {
        // A Mac gets no action that names neither its system nor its pool, so in the default pool
        // Macs are compared only with each other.
        let is_mac = platform.satisfies((OS_FAMILY, "macos"));
        for pool in platform.served_pools() {
            let key = (pool, is_mac && pool.is_empty(), property(offer, ADMITTED_BY));
            let (first, its_value) = *first_of_pool.entry(key).or_insert((name, value));
            if !agrees(offer, its_value) {
                let pool = if pool.is_empty() { "default" } else { pool };
                return Some(format!(
                    "in the pool {pool}, {first} {verb} {its_value} and {name} {verb} {value}"
                ));
            }
        }
    }
    None
}

fn property<'a>(offer: &'a WorkerOffer, wanted: &str) -> Option<&'a str> {
    offer
        .platform
        .iter()
        .find_map(|(name, value)| name.eq_ignore_ascii_case(wanted).then_some(value))
}
