//! The cache entry that a tool's key maps to, and its encoding as an `ActionResult`, which lets the
//! action cache store it.

use std::time::Duration;

use bbb_digest::{Digest, Function};
use bbb_store::{ActionResult, Record, RecordName};
use prost::Message as _;

/// The labels of a record's blobs.
const CONTENT: &str = "content";
const ATTRIBUTES: &str = "attributes";

/// A blob or a tree, with the metadata that its tool stores beside it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    /// The digest of the blob, or of the tree's root `Directory`.
    pub(crate) digest: Digest,
    pub(crate) is_tree: bool,
    /// A blob that describes the files of a tree. The entry is served only while that blob exists
    /// too.
    pub(crate) attributes: Option<Digest>,
    /// When the content was made, in nanoseconds since 1970 by the client's clock; zero if that is
    /// not known.
    pub(crate) made_at_ns: u64,
    /// How long the content took to make; zero if that is not known.
    pub(crate) build_time: Duration,
    /// Tool-specific data, such as Turborepo's headers or Go's output ID.
    pub(crate) metadata: String,
}

/// The value of an entry's record. This message is a stored format.
#[derive(prost::Message)]
struct StoredValue {
    #[prost(uint64, tag = "1")]
    made_in_us: u64,
    #[prost(string, tag = "2")]
    metadata: String,
    #[prost(uint64, tag = "3")]
    made_at_ns: u64,
}

/// The name of the record of `key`. Names are stored, so the derivation must not change.
pub(crate) fn record_name(tool: &str, key: &str) -> RecordName {
    RecordName::Text(format!("tool/{tool}/{key}").into())
}

impl Entry {
    pub(crate) fn blob(digest: Digest, build_time: Duration) -> Self {
        Self {
            digest,
            is_tree: false,
            attributes: None,
            made_at_ns: 0,
            build_time,
            metadata: String::new(),
        }
    }

    /// `None` if the record names no content, as after a deletion.
    pub(crate) fn of(result: &ActionResult) -> Option<Self> {
        let record = Record::from_message(result, Function::Sha256)?;
        let StoredValue { made_in_us, metadata, made_at_ns } =
            StoredValue::decode(&*record.value).ok()?;
        let [blob, attributes] = [CONTENT, ATTRIBUTES].map(|label| record.blob(label));
        let digest = blob.or(record.trees.last().copied())?;
        let build_time = Duration::from_micros(made_in_us);
        Some(Self { digest, is_tree: blob.is_none(), attributes, made_at_ns, build_time, metadata })
    }

    pub(crate) fn into_result(self, name: &RecordName) -> ActionResult {
        let made_in_us = u64::try_from(self.build_time.as_micros()).unwrap_or(u64::MAX);
        let value =
            StoredValue { made_in_us, metadata: self.metadata, made_at_ns: self.made_at_ns }
                .encode_to_vec();
        let blob = (!self.is_tree).then(|| (CONTENT.to_owned(), self.digest));
        let blobs = blob.into_iter().chain(self.attributes.map(|it| (ATTRIBUTES.to_owned(), it)));
        let trees = Vec::from_iter(self.is_tree.then_some(self.digest));
        Record { value, blobs: blobs.collect(), trees }.into_message(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_never_changes() {
        let name = record_name("nx", "1");
        assert_eq!(name.key(), Digest::of(Function::Sha256, b"bbb record name\0tool/nx/1"));
        for is_tree in [false, true] {
            let blob = Entry::blob(name.key(), Duration::from_micros(7));
            let entry = Entry { is_tree, metadata: "n".into(), ..blob };
            let result = entry.clone().into_result(&name);
            assert_eq!(result.stdout_raw, b"\x08\x07\x12\x01n");
            assert_eq!(Entry::of(&result), Some(entry));
        }
        assert_eq!(Entry::of(&ActionResult::default()), None);
    }

    #[test]
    fn a_tree_refers_to_its_attributes() {
        let [root, attributes] = [b"1", b"2"].map(|it| Digest::of(Function::Sha256, it));
        let blob = Entry::blob(root, Duration::ZERO);
        let entry = Entry { is_tree: true, attributes: Some(attributes), made_at_ns: 9, ..blob };
        let result = entry.clone().into_result(&"n".into());
        let record = Record::from_message(&result, Function::Sha256).unwrap();
        assert_eq!(record.value, b"\x18\x09");
        assert_eq!(record.blobs, [(ATTRIBUTES.to_owned(), attributes)]);
        assert_eq!(Entry::of(&result), Some(entry));
    }
}
