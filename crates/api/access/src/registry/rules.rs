//! Which entries outlast the deletion of their objects, and which have copies on a node's disk.

use std::collections::BTreeMap;

use bbb_synced_list::{Entries, ListRules};

use super::STAMP;
use crate::entries::{Entry, TokenHash, TokenKind, now};

/// Begins the name of a token's copy. Without a bucket the folder is the store, and the copy must not count as a token.
const KNOWN: &str = "known-";

pub(super) struct EntryRules {
    /// A node without a policy file reads only the distrusted writers.
    pub(super) has_tokens: bool,
}

impl ListRules for EntryRules {
    type Entry = Entry;

    fn parse(name: &str, bytes: &[u8]) -> Option<Entry> {
        let entry = serde_json::from_slice(bytes).ok();
        if entry.is_none() {
            tracing::warn!(name, "An object among the stored tokens is unreadable; ignoring it");
        }
        entry
    }

    fn includes(&self, name: &str) -> bool {
        is_distrust(name) || self.has_tokens && name != STAMP
    }

    /// A missing object brings no distrusted results and no tokens back: an unmounted share looks the same.
    fn must_stay(name: &str, entry: &Entry) -> bool {
        match entry {
            Entry::Token(token) => is_revocation(name) && !token.has_expired(now()),
            _ => is_distrust(name),
        }
    }

    fn copies(entries: &Entries<Self>) -> BTreeMap<String, &Entry> {
        let writers = entries.iter().filter_map(|(name, entry)| match entry {
            Entry::Distrust(writer) => Some(((writer.kind, &writer.name), name)),
            _ => None,
        });
        let latest: BTreeMap<_, _> = writers.collect();
        let wanted = entries.iter().filter_map(|(name, entry)| match entry {
            // A withdrawal that came back after a loss could undo a newer distrust.
            Entry::Distrust(writer) => {
                let is_in_force =
                    writer.before_ns > 0 && latest[&(writer.kind, &writer.name)] == name;
                is_in_force.then(|| (name.clone(), entry))
            }
            _ if Self::original_of(name).is_some() => Some((name.clone(), entry)),
            Entry::Token(token) if token.kind == TokenKind::Named => {
                Some((format!("{KNOWN}{name}"), entry))
            }
            _ => None,
        });
        wanted.collect()
    }

    fn original_of(file: &str) -> Option<&str> {
        file.strip_prefix(KNOWN).or((is_distrust(file) || is_revocation(file)).then_some(file))
    }
}

fn is_distrust(name: &str) -> bool {
    name.starts_with("distrust-")
}

fn is_revocation(name: &str) -> bool {
    TokenHash::of_revocation(name).is_some()
}
