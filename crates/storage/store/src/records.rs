//! Named records: small mutable values that refer to blobs, such as remote assets and the index of
//! logs.
//!
//! Only this module knows how a record is stored. It becomes an `ActionResult` message: the value
//! is `stdout_raw`, a text name is `stderr_raw`, the blobs are output files with their labels as
//! paths, and the trees are output directories.

use std::{fmt, sync::Arc};

use bbb_digest::{Digest, Function};
use bbb_reapi::{
    ToProto as _,
    proto::reapi::{ActionResult, OutputDirectory, OutputFile},
};

use crate::{Records, Result, Section};

/// A value, and the blobs and directory trees that it refers to.
///
/// The references must have the digest function of the record's [key](RecordName::key). That is
/// because a stored digest does not name its function. A blob may use another function if its label
/// ends in `/FUNCTION`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// Bytes that only the writer interprets.
    pub value: Vec<u8>,
    /// Each blob has a label, which may be empty.
    pub blobs: Vec<(String, Digest)>,
    /// The root directories of the trees.
    pub trees: Vec<Digest>,
}

/// What a record describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Namespace {
    /// Pages of the index of finished logs.
    LogPages,
    /// Remote assets, by a digest of their URI and qualifiers.
    Assets,
    /// The images that container image references resolve to. The names begin with `image `.
    Images,
    /// Copies of pages of the bucket's index on a node's disk, by their keys in the bucket.
    IndexPages,
    /// The latest read sets of each command. The names begin with `reads `.
    Reads,
}

/// The name of a record.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RecordName {
    /// A digest. Its text is `FUNCTION/HASH/SIZE`.
    Digest(Digest),
    /// Any text.
    Text(Arc<str>),
}

impl dyn Records {
    /// Reads a record. Counts as a use of it. A record with a malformed reference is absent.
    ///
    /// # Errors
    /// Those of [`Records`].
    pub async fn get(&self, namespace: Namespace, name: &RecordName) -> Result<Option<Record>> {
        let key = name.key();
        let message = self.get_message(namespace.section(), key).await?;
        Ok(message.and_then(|message| Record::from_message(&message, key.function())))
    }

    /// Stores a record, replacing any older one.
    ///
    /// # Errors
    /// Those of [`Records`].
    pub async fn put(&self, namespace: Namespace, name: &RecordName, record: Record) -> Result<()> {
        self.put_message(namespace.section(), name.key(), record.into_message(name)).await
    }

    /// Deletes a record, if there is one.
    ///
    /// # Errors
    /// Those of [`Records`].
    pub async fn delete(&self, namespace: Namespace, name: &RecordName) -> Result<()> {
        self.delete_message(namespace.section(), name.key()).await
    }
}

impl Namespace {
    /// Namespaces that share a section must choose names that cannot be equal.
    const fn section(self) -> Section {
        match self {
            Self::LogPages => Section::LogPages,
            Self::Assets | Self::Images | Self::IndexPages | Self::Reads => Section::Records,
        }
    }
}

impl Record {
    /// A record that refers to nothing.
    pub fn of_value(value: Vec<u8>) -> Self {
        Self { value, ..Self::default() }
    }

    /// The first blob with this label.
    pub fn blob(&self, label: &str) -> Option<Digest> {
        self.blobs.iter().find(|(its_label, _)| its_label == label).map(|(_, digest)| *digest)
    }

    /// The message to store under the key of `name`.
    pub fn into_message(self, name: &RecordName) -> ActionResult {
        let file = |(path, digest): (String, Digest)| OutputFile {
            path,
            digest: Some(digest.to_proto()),
            ..OutputFile::default()
        };
        let directory = |root: Digest| OutputDirectory {
            root_directory_digest: Some(root.to_proto()),
            ..OutputDirectory::default()
        };
        ActionResult {
            output_files: self.blobs.into_iter().map(file).collect(),
            output_directories: self.trees.into_iter().map(directory).collect(),
            stdout_raw: self.value,
            stderr_raw: match name {
                RecordName::Digest(_) => Vec::new(),
                RecordName::Text(text) => text.as_bytes().to_vec(),
            },
            ..ActionResult::default()
        }
    }

    /// Decodes a message whose key has the digest `function`. Returns `None` if a reference is
    /// malformed.
    pub fn from_message(message: &ActionResult, function: Function) -> Option<Self> {
        let blob = |file: &OutputFile| {
            let named = file.path.rsplit_once('/').and_then(|(_, name)| Function::from_name(name));
            let digest = bbb_reapi::digest(named.unwrap_or(function), file.digest.as_ref()?);
            Some((file.path.clone(), digest.ok()?))
        };
        let tree = |directory: &OutputDirectory| {
            bbb_reapi::digest(function, directory.root_directory_digest.as_ref()?).ok()
        };
        Some(Self {
            value: message.stdout_raw.clone(),
            blobs: message.output_files.iter().map(blob).collect::<Option<_>>()?,
            trees: message.output_directories.iter().map(tree).collect::<Option<_>>()?,
        })
    }
}

impl RecordName {
    /// The digest under which the record is stored.
    pub fn key(&self) -> Digest {
        match self {
            Self::Digest(digest) => *digest,
            Self::Text(text) => {
                Digest::of(Function::Sha256, format!("bbb record name\0{text}").as_bytes())
            }
        }
    }
}

impl From<Digest> for RecordName {
    fn from(digest: Digest) -> Self {
        Self::Digest(digest)
    }
}

impl From<&str> for RecordName {
    fn from(text: &str) -> Self {
        Self::Text(text.into())
    }
}

impl fmt::Display for RecordName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Digest(digest) => write!(f, "{}/{digest}", digest.function()),
            Self::Text(text) => f.write_str(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[test]
    fn the_stored_form_never_changes() {
        let empty = Digest::empty(Function::Sha256);
        let record =
            Record { value: b"v".into(), blobs: vec![("l".into(), empty)], trees: vec![empty] };
        let message = record.clone().into_message(&"n".into());
        let hash = empty.hex();
        let expected = format!(
            "\x12\x47\n\x01l\x12\x42\n\x40{hash}\x1a\x44\x2a\x42\n\x40{hash}\x2a\x01v\x3a\x01n"
        );
        assert_eq!(message.encode_to_vec(), expected.as_bytes());
        assert_eq!(Record::from_message(&message, Function::Sha256), Some(record));
    }

    #[test]
    fn a_label_may_name_the_function_of_its_blob() {
        let blob = Digest::of(Function::Blake3, b"log");
        let blobs = vec![("a/blake3".into(), blob), ("b".into(), blob)];
        let message = Record { blobs, ..Record::default() }.into_message(&"n".into());
        let read = Record::from_message(&message, Function::Sha256).unwrap();
        assert_eq!(read.blob("a/blake3"), Some(blob));
        assert_eq!(read.blob("b").unwrap().function(), Function::Sha256);
    }

    #[test]
    fn a_malformed_reference_makes_the_record_absent() {
        let output_files = vec![OutputFile::default()];
        let message = ActionResult { output_files, ..ActionResult::default() };
        assert_eq!(Record::from_message(&message, Function::Sha256), None);
    }
}
