//! Configures the `SyncedList` of tokens and distrusted writers: how entries are parsed, which are
//! restored if their object is deleted, and which are backed up on each node's disk.

use std::collections::BTreeMap;

use bbb_synced_list::{Entries, ListRules, SyncedList};

use crate::entries::{AccessEntry, TokenHash, TokenKind, now};

pub(super) type EntryList = SyncedList<EntryRules>;

/// The name of the object that gets new random digits after each change of the others. Nodes poll
/// it to notice changes; it is not an entry.
pub(super) const CHANGE_STAMP: &str = "changed";

/// Begins the file name of a token's disk copy. If the node later starts without a bucket, the same
/// folder becomes its store, and the copy must not count as a valid token there.
const TOKEN_COPY_PREFIX: &str = "known-";

pub(super) struct EntryRules;

impl ListRules for EntryRules {
    type Entry = AccessEntry;

    fn parse(name: &str, bytes: &[u8]) -> Option<AccessEntry> {
        let entry = serde_json::from_slice(bytes).ok();
        if entry.is_none() {
            tracing::warn!(
                id = "token_object_unreadable",
                name,
                "An object among the stored tokens is unreadable; ignoring it. Upgrade this node if a later release wrote it; otherwise delete it from access/v1/ and repeat the command that made it"
            );
        }
        entry
    }

    fn includes(&self, name: &str) -> bool {
        name != CHANGE_STAMP
    }

    /// Distrusted writers and revocations stay in force without their objects, because a bucket on
    /// a network file system looks empty while it is unmounted.
    fn survives_deletion(name: &str, entry: &AccessEntry) -> bool {
        match entry {
            AccessEntry::Token(token) => is_revocation(name) && !token.has_expired(now()),
            _ => is_distrust(name),
        }
    }

    /// The entries to copy to the disk, by file name: the distrusts in force, the revocations, and
    /// the named tokens, whose copies serve only to notice their loss.
    fn copies(entries: &Entries<Self>) -> BTreeMap<String, &AccessEntry> {
        let writers = entries.iter().filter_map(|(name, entry)| match entry {
            AccessEntry::Distrust(writer) => Some(((writer.kind, &writer.name), name)),
            _ => None,
        });
        let latest: BTreeMap<_, _> = writers.collect();
        let to_copy = entries.iter().filter_map(|(name, entry)| match entry {
            // An entry that withdraws a distrust (`before_ns` is 0) is not copied: restoring it
            // later could undo a newer distrust.
            AccessEntry::Distrust(writer) => {
                let is_in_force =
                    writer.before_ns > 0 && latest[&(writer.kind, &writer.name)] == name;
                is_in_force.then(|| (name.clone(), entry))
            }
            _ if Self::original_of(name).is_some() => Some((name.clone(), entry)),
            AccessEntry::Token(token) if token.kind == TokenKind::Named => {
                Some((format!("{TOKEN_COPY_PREFIX}{name}"), entry))
            }
            _ => None,
        });
        to_copy.collect()
    }

    fn original_of(file: &str) -> Option<&str> {
        file.strip_prefix(TOKEN_COPY_PREFIX)
            .or((is_distrust(file) || is_revocation(file)).then_some(file))
    }
}

/// Whether the token has a revocation record, even an unreadable one. A record that has just
/// vanished counts too: `survives_deletion` drops it if the token has expired, but this node's
/// clock may be wrong.
pub(super) fn is_revoked(objects: &EntryList, hash: TokenHash) -> bool {
    let name = hash.revocation_name();
    objects.entries().contains_key(&name)
        || objects.unreadable().contains(&name)
        || objects.gone().contains_key(&name)
}

fn is_distrust(name: &str) -> bool {
    name.starts_with("distrust-")
}

fn is_revocation(name: &str) -> bool {
    TokenHash::of_revocation(name).is_some()
}
