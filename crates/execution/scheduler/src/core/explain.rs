//! Builds the client's error message for an operation that no worker can run.
//!
//! The message has a bounded length and hides secret values. `action_queue.rs` calls this module.

use std::fmt::{self, Write as _};

use bbb_platform::{advice, original_property, redacted};

use crate::{Demand, Platform, WorkerOffer};

/// How many properties are named in an explanation.
const MAX_NAMED: usize = 10;

const NO_PROPERTIES: &str = "no properties";

/// Names and values are truncated to this many bytes. Clients control their length, and the message
/// is retained and sent to every watcher.
const MAX_SHOWN_BYTES: usize = 200;

/// Names the closest matching worker and how it differs from the requirement and demand.
pub(super) fn explain<'a>(
    requirement: &Platform,
    demand: Demand,
    offers: impl Iterator<Item = &'a WorkerOffer>,
) -> String {
    let requested = shown(requirement, demand);
    let differing = |offer: &&WorkerOffer| {
        unsatisfied(requirement, offer).count() + short_of(demand, offer.capacity).count()
    };
    let Some(closest) = offers.min_by_key(differing) else {
        return format!(
            "no worker is attached to run an action that asks for {requested}; start nodes with --worker_slots"
        );
    };
    let lack = if requested == NO_PROPERTIES {
        "can run this action".to_owned()
    } else {
        format!("offers {requested}")
    };
    let mut text = format!("no worker {lack}; the nearest is {}, but", closest.name);
    let intro_len = text.len();
    // Writing to a String cannot fail.
    for (name, value) in unsatisfied(requirement, closest).map(original_property).take(MAX_NAMED) {
        let own = closest.platform.redacted().filter(|(other, _)| *other == name);
        let has: Vec<_> = own.map(|(_, has)| truncated(has)).take(MAX_NAMED).collect();
        let (name, value) = (truncated(name), truncated(redacted(name, value)));
        let comma = if text.len() > intro_len { "," } else { "" };
        let _ = if has.is_empty() {
            write!(text, "{comma} it has no {name} where {value:?} is asked for")
        } else {
            write!(text, "{comma} its {name} is {} instead of {value:?}", has.join(" or "))
        };
    }
    for (has, wanted) in short_of(demand, closest.capacity) {
        let comma = if text.len() > intro_len { "," } else { "" };
        let _ = write!(text, "{comma} it has {has} where {wanted} is asked for");
    }
    if text.len() == intro_len {
        let refusal = closest.platform.refusal_reason(requirement);
        let _ = write!(text, " {}", refusal.unwrap_or("it accepts no more tasks"));
    }
    for (name, value) in unsatisfied(requirement, closest).map(original_property).take(MAX_NAMED) {
        if let Some(advice) = advice(name, value) {
            let _ = write!(text, "; {name} {advice}");
        }
    }
    text
}

/// A resource amount, displayed like the platform property that requests it.
#[derive(Clone, Copy)]
enum Amount {
    Millicpus(u64),
    MemoryBytes(u64),
}

impl fmt::Display for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Millicpus(millis) if millis % 1000 == 0 => write!(f, "cpus={}", millis / 1000),
            Self::Millicpus(millis) => write!(f, "cpus={}", millis as f64 / 1000.0),
            Self::MemoryBytes(bytes) if bytes < 1 << 30 => {
                write!(f, "memory={:.0}MiB", (bytes as f64 / f64::from(1 << 20)).ceil())
            }
            Self::MemoryBytes(bytes) => {
                write!(f, "memory={:.1}GiB", bytes as f64 / f64::from(1 << 30))
            }
        }
    }
}

/// The properties that a worker does not offer.
fn unsatisfied<'a>(
    requirement: &'a Platform,
    offer: &'a WorkerOffer,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    requirement.iter().filter(|pair| !offer.satisfies(*pair))
}

/// The available and the requested amount of each resource that is insufficient.
fn short_of(demand: Demand, capacity: Demand) -> impl Iterator<Item = (Amount, Amount)> {
    let cpus = (Amount::Millicpus(capacity.millicpus), Amount::Millicpus(demand.millicpus));
    let memory =
        (Amount::MemoryBytes(capacity.memory_bytes), Amount::MemoryBytes(demand.memory_bytes));
    let short =
        [demand.millicpus > capacity.millicpus, demand.memory_bytes > capacity.memory_bytes];
    [cpus, memory].into_iter().zip(short).filter(|(_, short)| *short).map(|(amounts, _)| amounts)
}

fn shown(requirement: &Platform, demand: Demand) -> String {
    let pairs = requirement.redacted().take(MAX_NAMED);
    let pairs = pairs.map(|(name, value)| format!("{}={}", truncated(name), truncated(value)));
    let cpus = (demand.millicpus > 0).then(|| Amount::Millicpus(demand.millicpus).to_string());
    let memory =
        (demand.memory_bytes > 0).then(|| Amount::MemoryBytes(demand.memory_bytes).to_string());
    let all: Vec<_> = pairs.chain(cpus).chain(memory).collect();
    if all.is_empty() { NO_PROPERTIES.to_owned() } else { all.join(", ") }
}

fn truncated(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_SHOWN_BYTES)]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn platform(pairs: &[(&str, &str)]) -> Platform {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn offer(name: &str, pairs: &[(&str, &str)], millicpus: u64) -> WorkerOffer {
        let capacity = Demand { millicpus, memory_bytes: 1 << 30 };
        WorkerOffer { platform: platform(pairs), capacity, ..WorkerOffer::of(name, 1) }
    }

    #[test]
    fn gives_advice_and_hides_the_secrets_of_action_and_worker() {
        let offers = [offer("near", &[("token", "hunter1")], 1)];
        let wanted = platform(&[("env-overrides", "A=hunter2"), ("token", "hunter3")]);
        let why = explain(&wanted, Demand::default(), offers.iter());
        assert!(
            why.ends_with(
                "; env-overrides changes the command; use --action_env, or env-secrets for a secret"
            ),
            "{why}"
        );
        let without_workers = explain(&wanted, Demand::default(), [].iter());
        assert!(!format!("{why} {without_workers} {wanted:?}").contains("hunter"));
    }

    #[test]
    fn names_the_closest_worker_and_its_differences() {
        let offers =
            [offer("far", &[], 4000), offer("near", &[("Arch", "arm"), ("OS", "linux")], 4000)];
        let wanted = platform(&[("Arch", "x86"), ("OS", "linux")]);
        assert_eq!(
            explain(&wanted, Demand::default(), offers.iter()),
            "no worker offers Arch=x86, OS=linux; the nearest is near, but its Arch is arm instead of \"x86\""
        );
        assert!(explain(&wanted, Demand::default(), [].iter()).contains("--worker_slots"));
    }

    #[test]
    fn message_is_bounded_for_huge_requirements() {
        let long = "ü\u{1}".repeat(1 << 15);
        let names: Vec<_> = (0..20).map(|index| format!("{index}{long}")).collect();
        let requested: Vec<_> = names.iter().map(|name| (name.as_str(), long.as_str())).collect();
        for offers in
            [Vec::new(), vec![offer("near", &requested[..1], 1)], vec![offer("far", &[], 1)]]
        {
            let why = explain(&platform(&requested), Demand::default(), offers.iter());
            assert!(why.len() < 32 << 10, "{}", why.len());
        }
    }

    #[test]
    fn names_insufficient_resources() {
        let offers = [offer("small", &[], 1000), offer("large", &[], 4000)];
        let memory = Demand { millicpus: 2500, memory_bytes: 3 << 29 };
        assert_eq!(
            explain(&Platform::default(), memory, offers.iter()),
            "no worker offers cpus=2.5, memory=1.5GiB; the nearest is large, but it has memory=1.0GiB where memory=1.5GiB is asked for"
        );
        let both = Demand { millicpus: 8000, memory_bytes: 2 << 30 };
        assert!(explain(&platform(&[("gpu", "1")]), both, offers.iter()).ends_with(
            "it has no gpu where \"1\" is asked for, it has cpus=1 where cpus=8 is asked for, \
                 it has memory=1.0GiB where memory=2.0GiB is asked for"
        ));
    }
}
