//! The health checks for interchangeable workers whose tools, sandboxes or architectures differ. An
//! action's cached result would then depend on the worker that ran it. `fleet.rs` calls them.

use std::{collections::BTreeMap, time::Duration};

use bbb_platform::{
    ADMITTED_BY, CONTAINERS, EXTERNAL, TAKES_SECRETS, UNIQUE_EXEC_ROOT, counted,
    names::{ANY_IMAGE, ARCH, DEVICE, IMAGE, ISA, OS_FAMILY, USE_ENTRYPOINT},
    run::{JOBS, RUNNERS},
};
use bbb_scheduler::WorkerOffer;
use bbb_worker::HostTools;
use tokio::time::Instant;

use crate::flags::test_timers::TIMEOUTS;

/// How many different tools the cause names.
const MAX_NAMED: usize = 4;

/// Daily updates reach the machines of a pool at different times, up to a day and a half apart.
const UPDATE_GRACE: Duration = Duration::from_hours(48);

/// A worker is absent for a moment while it attaches again, and longer while its machine reboots.
const MAX_ABSENCE: Duration = Duration::from_hours(1);

/// Knows the running workers whose packages were just updated. Their tools are not compared, so a
/// routine update raises no finding.
#[derive(Default)]
pub(super) struct ToolUpdates(BTreeMap<String, SeenTools>);

struct SeenTools {
    tools: String,
    seen: Instant,
    updated: Option<Instant>,
}

impl ToolUpdates {
    pub(super) fn note<'a>(&mut self, offers: impl Iterator<Item = &'a WorkerOffer>, now: Instant) {
        // A worker that has restarted attaches long before its second look at its tools.
        let min_uptime = TIMEOUTS.shorten(HostTools::INTERVAL) / 2;
        for WorkerOffer { name, tools, uptime, .. } in offers {
            let updated = self.0.get(name).and_then(|earlier| {
                let is_updated = earlier.tools != *tools && *uptime > Some(min_uptime);
                if is_updated { Some(now) } else { earlier.updated }
            });
            let seen = SeenTools { tools: tools.clone(), seen: now, updated };
            self.0.insert(name.clone(), seen);
        }
        self.0.retain(|_, worker| {
            worker.updated = worker.updated.filter(|at| now - *at < UPDATE_GRACE);
            now - worker.seen < MAX_ABSENCE
        });
    }

    pub(super) fn is_recent(&self, offer: &WorkerOffer) -> bool {
        self.0.get(&offer.name).is_some_and(|worker| worker.updated.is_some())
    }
}

/// Describes the first group of workers with the same `--platform` whose tools differ.
pub(super) fn difference<'a>(offers: impl Iterator<Item = &'a WorkerOffer>) -> Option<String> {
    let mut by_platform = BTreeMap::<Vec<_>, BTreeMap<&str, Vec<&str>>>::new();
    for offer in offers.filter(|offer| !offer.tools.is_empty()) {
        // Workers that differ only in these properties can still get the same actions, so the
        // grouping ignores them.
        let labels = offer.platform.iter().filter(|pair @ (name, _)| {
            ![DEVICE, ADMITTED_BY, ISA, USE_ENTRYPOINT, RUNNERS.0, JOBS.0].contains(name)
                && counted::named(name).is_none()
                && ![(IMAGE, ANY_IMAGE), CONTAINERS, EXTERNAL, TAKES_SECRETS, UNIQUE_EXEC_ROOT]
                    .contains(pair)
        });
        by_platform
            .entry(labels.collect())
            .or_default()
            .entry(&offer.tools)
            .or_default()
            .push(&offer.name);
    }
    let names_by_tools = by_platform.into_values().find(|by_tools| by_tools.len() > 1)?;
    let groups =
        names_by_tools.iter().take(MAX_NAMED).map(|(tools, names)| match names.len() - 1 {
            0 => format!("{} has {tools}", names[0]),
            others => format!("{} and {others} more have {tools}", names[0]),
        });
    Some(groups.collect::<Vec<_>>().join("; "))
}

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

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(name: &str, tools: &str, (property, value): (&str, &str)) -> WorkerOffer {
        let platform = [(property.to_owned(), value.to_owned())].into_iter().collect();
        WorkerOffer { platform, tools: tools.to_owned(), ..WorkerOffer::of(name, 1) }
    }

    #[test]
    fn an_update_counts_as_recent_for_two_days_and_a_restart_does_not() {
        let attached = |name, tools, seconds| WorkerOffer {
            uptime: Some(Duration::from_secs(seconds)),
            ..offer(name, tools, (IMAGE, ANY_IMAGE))
        };
        let (mut updates, start) = (ToolUpdates::default(), Instant::now());
        updates.note([attached("updated", "1", 0), attached("restarted", "1", 0)].iter(), start);
        updates.note([].iter(), start);
        let offers = [attached("updated", "2", 180), attached("restarted", "2", 0)];
        for hours in 0..50 {
            updates.note(offers.iter(), start + Duration::from_hours(hours));
            assert_eq!(offers.each_ref().map(|it| updates.is_recent(it)), [hours < 48, false]);
        }
    }

    #[test]
    fn only_workers_of_one_pool_are_compared() {
        let mut offers = vec![
            offer("a", "1", (IMAGE, ANY_IMAGE)),
            offer("b", "1", (IMAGE, ANY_IMAGE)),
            offer("old", "", (IMAGE, ANY_IMAGE)),
            offer("gpu", "2", ("Pool", "gpu")),
        ];
        assert_eq!(difference(offers.iter()), None);
        offers.push(offer("c", "3", (DEVICE, "/dev/kvm")));
        assert_eq!(difference(offers.iter()).unwrap(), "a and 1 more have 1; c has 3");
        offers.extend([offer("d@w", "3", EXTERNAL), offer("e@w", "3", (ADMITTED_BY, "id"))]);
        assert_eq!(difference(offers.iter()).unwrap(), "a and 1 more have 1; c and 2 more have 3");
    }
}
