//! Keeps the digests of private data out of rows, because anyone who may read blobs and knows a
//! digest can fetch that blob.
//!
//! A *private* action is a call of `run`, whose inputs are files that nobody has committed, or an
//! action of a command that has secrets. Its rows have a *stand-in* for its digest, so that they
//! can still be counted and matched with each other.

use crate::{ActionRow, AnyRow};

/// The `tool` of a call of the subcommand `run`.
pub const CALL_TOOL: &str = "run";

/// So many digits of a hash tell it from others, and are too few to fetch its blob.
const SHOWN_DIGITS: usize = 16;

/// The shortest hash, that of MD5.
const MIN_HASH_DIGITS: usize = 32;

/// No `Action` message has a size of one byte.
const STAND_IN_ENDING: &str = "0000000000000000/1";

/// The start of a hash.
pub fn short_hash(hash: &str) -> &str {
    hash.get(..SHOWN_DIGITS).unwrap_or(hash)
}

/// A valid `hash/size` that begins like `digest`, and names no blob.
pub fn stand_in(digest: &str) -> String {
    let hash = digest.split('/').next().unwrap_or_default();
    format!("{:0<width$}/1", short_hash(hash), width = hash.len())
}

/// Whether a `hash/size` is the [`stand_in`] for a private action.
pub fn is_stand_in(digest: &str) -> bool {
    digest.ends_with(STAND_IN_ENDING)
}

/// `text` with only the start of each hash in it.
pub fn with_short_hashes(text: &str) -> String {
    let is_separator = |character: char| !character.is_ascii_hexdigit();
    let shortened = |word: &str| {
        let hash = word.trim_end_matches(is_separator);
        let shown = if hash.len() < MIN_HASH_DIGITS { hash } else { short_hash(hash) };
        [shown, &word[hash.len()..]].concat()
    };
    text.split_inclusive(is_separator).map(shortened).collect()
}

impl ActionRow {
    /// Whether the row is that of a call, which takes no slot and is no lookup in the cache.
    pub fn is_call(&self) -> bool {
        self.tool == CALL_TOOL
    }

    /// Whether the row is that of a private action.
    pub fn is_private(&self) -> bool {
        is_stand_in(&self.action)
    }

    /// Removes all that leads to the action's command, inputs and output.
    pub fn make_private(&mut self) {
        self.action = stand_in(&self.action);
        self.message = with_short_hashes(&self.message);
        for digest in [&mut self.stdout, &mut self.stderr, &mut self.previous] {
            digest.clear();
        }
    }
}

impl AnyRow {
    /// Removes the digests that release 0.6.0 has stored for calls, and for evicted blobs, which
    /// may be files of calls.
    pub fn hide_private_digests(&mut self) {
        match self {
            Self::Action(row) if row.is_call() => row.make_private(),
            Self::Eviction(row) => row.digest.truncate(short_hash(&row.digest).len()),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::EvictionRow;

    #[test]
    fn a_stored_row_of_a_call_or_an_eviction_has_no_whole_hash() {
        let hash = "0123456789abcdef".repeat(4);
        let digest = format!("{hash}/140");
        let action = |tool: &str| ActionRow {
            tool: tool.into(),
            action: digest.clone(),
            stdout: digest.clone(),
            stderr: digest.clone(),
            message: format!("größe: blobs/{digest} is missing, as is {hash}"),
            ..ActionRow::default()
        };
        let eviction = EvictionRow { digest: hash.clone(), ..EvictionRow::default() };
        let rows: [AnyRow; 3] = [action("run").into(), eviction.into(), action("bazel").into()];
        let has_hash = rows.map(|mut row| {
            row.hide_private_digests();
            format!("{row:?}").contains(&hash[..20])
        });
        assert_eq!(has_hash, [false, false, true]);

        let mut row = action("run");
        row.make_private();
        assert!(row.is_private() && row.action.len() == 66 && !action("run").is_private());
        assert_eq!(row.action, stand_in(&row.action));
        assert!(row.message.starts_with("größe: blobs/0123456789abcdef/140 is missing"));
    }
}
