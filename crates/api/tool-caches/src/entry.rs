//! Entries: what a tool's key stands for, and how that is stored.

use std::time::Duration;

use bbb_digest::{Digest, Function};
use bbb_store::{ActionResult, Record, RecordName};
use prost::Message as _;

use crate::tools::Tool;

/// A blob or a tree, and what the tool wants back with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    /// Of the blob, or of the tree's root `Directory`.
    pub(crate) digest: Digest,
    pub(crate) is_tree: bool,
    /// How long the content took to make; zero if that is not known.
    pub(crate) made_in: Duration,
    pub(crate) note: String,
}

/// The value of an entry's record. This message is a stored format.
#[derive(prost::Message)]
struct StoredValue {
    #[prost(uint64, tag = "1")]
    made_in_us: u64,
    #[prost(string, tag = "2")]
    note: String,
}

/// The name of the record of `key`. Names are stored, so the derivation must not change.
pub(crate) fn record_name(tool: &Tool, key: &str) -> RecordName {
    RecordName::Text(format!("tool/{}/{key}", tool.name).into())
}

impl Entry {
    pub(crate) fn blob(digest: Digest, made_in: Duration) -> Self {
        Self { digest, is_tree: false, made_in, note: String::new() }
    }

    /// `None` if the record names no content, as after a deletion.
    pub(crate) fn of(record: &Record) -> Option<Self> {
        let StoredValue { made_in_us, note } = StoredValue::decode(record.value()).ok()?;
        let blob = record.find_blob(|_| Some(Function::Sha256));
        let digest = blob.or_else(|| record.trees(Function::Sha256)?.pop())?;
        let made_in = Duration::from_micros(made_in_us);
        Some(Self { digest, is_tree: blob.is_none(), made_in, note })
    }

    pub(crate) fn into_result(self, name: &RecordName) -> ActionResult {
        let made_in_us = u64::try_from(self.made_in.as_micros()).unwrap_or(u64::MAX);
        let value = StoredValue { made_in_us, note: self.note }.encode_to_vec();
        let blob = (!self.is_tree).then(|| ("content".to_owned(), self.digest));
        let record = Record::new(value, blob, self.is_tree.then_some(self.digest));
        std::sync::Arc::unwrap_or_clone(record.into_message(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_never_changes() {
        let name = record_name(Tool::named("nx").unwrap(), "1");
        assert_eq!(name.key(), Digest::of(Function::Sha256, b"bbb record name\0tool/nx/1"));
        for is_tree in [false, true] {
            let blob = Entry::blob(name.key(), Duration::from_micros(7));
            let entry = Entry { is_tree, note: "n".into(), ..blob };
            let result = entry.clone().into_result(&name);
            assert_eq!(result.stdout_raw, b"\x08\x07\x12\x01n");
            assert_eq!(Entry::of(&Record::from_message(result.into())), Some(entry));
        }
        assert_eq!(Entry::of(&Record::default()), None);
    }
}
