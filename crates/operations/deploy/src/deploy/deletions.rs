//! Says which stored data a change of the settings deletes, and refuses the values that are
//! probably slips of the pen. This module is pure.

use std::{collections::BTreeMap, time::Duration};

use bbb_flags::{DEFAULT_BES_KEEP, DEFAULT_INSIGHT_KEEP, format_duration, parse_bytes};
use bbb_platform::decimal;

use crate::init::service::STATE_DIRECTORY;

type Variables = BTreeMap<String, String>;

/// A setting for how long data stays.
struct Lifetime {
    variable: &'static str,
    default: Duration,
    min: Duration,
    why_min: &'static str,
    deleted: &'static str,
}

const LIFETIMES: [Lifetime; 3] = [
    Lifetime {
        variable: "BBB_EXPIRE_AFTER",
        default: Duration::MAX,
        // Data stays for half of this time.
        min: Duration::from_hours(6),
        why_min: "so that blobs outlast the 3 hours that Bazel assumes",
        deleted: "blobs and results that have not been used for",
    },
    Lifetime {
        variable: "BBB_BES_KEEP",
        default: DEFAULT_BES_KEEP,
        min: Duration::from_hours(24),
        why_min: "or the pages of today's builds vanish",
        deleted: "the events of builds older than",
    },
    Lifetime {
        variable: "BBB_INSIGHT_KEEP",
        default: DEFAULT_INSIGHT_KEEP,
        min: Duration::from_hours(24),
        why_min: "or the whole history vanishes",
        deleted: "the build history older than",
    },
];

/// Returns a line for each kind of data that goes when the nodes with `old` get `new`. A value that
/// all nodes have already is not judged.
pub(super) fn of(old: &[&Variables], new: &Variables) -> anyhow::Result<Vec<String>> {
    let is_changed = |name| old.is_empty() || old.iter().any(|old| old.get(name) != new.get(name));
    let mut lines = Vec::new();
    for Lifetime { variable, default, min, why_min, deleted } in LIFETIMES {
        let value = |all: &Variables| {
            all.get(variable).and_then(|text| decimal::duration(text)).unwrap_or(default)
        };
        let lifetime = value(new);
        // A node that records no history deletes none.
        if !is_changed(variable) || lifetime.is_zero() {
            continue;
        }
        anyhow::ensure!(
            lifetime >= min,
            "{variable} is only {}; use at least {}, {why_min}. The unit m means minutes, and months \
             are written like 3months",
            format_duration(lifetime),
            format_duration(min)
        );
        if old.iter().any(|old| value(old) > lifetime) {
            lines.push(format!("{deleted} {}", format_duration(lifetime)));
        }
    }
    let has_bucket = new.contains_key("BBB_BUCKET");
    for (variable, holds_data) in [("BBB_BUCKET_SIZE", true), ("BBB_CACHE_SIZE", !has_bucket)] {
        let Some(text) = new.get(variable).filter(|_| is_changed(variable)) else { continue };
        anyhow::ensure!(
            text.trim().parse::<f64>().is_err(),
            "{variable}={text} has no unit, and so means bytes; write it like 500GB"
        );
        let may_shrink = |old: &&Variables| {
            let old = old.get(variable).and_then(|text| parse_bytes(text));
            old.zip(parse_bytes(text)).is_none_or(|(old, new)| old > new)
        };
        if holds_data && old.iter().any(may_shrink) {
            lines.push(format!("the least recently used blobs and results beyond {text}"));
        }
    }
    let place = |all: &Variables| {
        let folder = all.get("BBB_CACHE_DIR").map_or(STATE_DIRECTORY, |folder| folder);
        (!all.contains_key("BBB_BUCKET")).then(|| folder.to_owned())
    };
    if !has_bucket
        && old.iter().any(|old| place(old).is_some_and(|old_place| Some(old_place) != place(new)))
    {
        lines.push("no file, but the node starts without its cache, tokens and history".to_owned());
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(old: &str, new: &str) -> String {
        let variables = |text: &str| {
            let pairs = text.split(' ').filter_map(|word| word.split_once('='));
            Variables::from_iter(pairs.map(|(name, value)| (format!("BBB_{name}"), value.into())))
        };
        let outcome = of(&[&variables(old)], &variables(new));
        outcome.map_or_else(|error| format!("refused: {error}"), |lines| lines.join("; "))
    }

    #[test]
    fn a_slip_is_refused_and_a_shorter_limit_is_named() {
        for (old, new, expected) in [
            ("EXPIRE_AFTER=30d", "EXPIRE_AFTER=3m", "refused: BBB_EXPIRE_AFTER is only 3m;"),
            ("", "BES_KEEP=12m", "refused: BBB_BES_KEEP is only 12m;"),
            ("", "INSIGHT_KEEP=24m", "refused: BBB_INSIGHT_KEEP is only 24m;"),
            ("", "BUCKET=b BUCKET_SIZE=2000000", "refused: BBB_BUCKET_SIZE=2000000 has no unit"),
            ("", "EXPIRE_AFTER=2w", "blobs and results that have not been used for 14d"),
            ("INSIGHT_KEEP=3years", "", "the build history older than 400d"),
            ("BUCKET_SIZE=2TB", "BUCKET_SIZE=2GB", "the least recently used blobs and results"),
            ("CACHE_SIZE=9GB", "CACHE_SIZE=10%", "the least recently used blobs and results"),
            ("", "CACHE_DIR=/srv", "no file, but the node starts without"),
        ] {
            let said = change(old, new);
            assert!(said.starts_with(expected), "{new}: {said}");
        }
        for (old, new) in [
            ("EXPIRE_AFTER=30d", "EXPIRE_AFTER=3months"),
            ("EXPIRE_AFTER=1h", "EXPIRE_AFTER=1h PORT=1"),
            ("EXPIRE_AFTER=30d", "INSIGHT_KEEP=0"),
            ("CACHE_DIR=/var/lib/buildbuildbuild", ""),
            ("BUCKET=b CACHE_SIZE=9GB", "BUCKET=b CACHE_SIZE=1GB CACHE_DIR=/srv"),
        ] {
            assert_eq!(change(old, new), "", "{new}");
        }
    }
}
