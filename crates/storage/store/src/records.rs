//! Named records: small mutable values that refer to blobs, such as action results, remote assets and the index of logs.
//!
//! [`Records`] is the trait of their stores. Disk format 1 and bucket format 1 encode every record as an `ActionResult`
//! message under a digest; only this module and the stores know that. The value is `stdout_raw`, a text name is
//! `stderr_raw`, the blobs are output files with their labels as paths, and the trees are output directories.

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use bbb_digest::{Digest, Function};
use bbb_reapi::{
    ToProto as _,
    proto::reapi::{ActionResult, OutputDirectory, OutputFile},
};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::Result;

/// How many records a listing reads at once.
const CONCURRENT_READS: usize = 16;

/// The records of one instance. They expire like action results: when unused, and before their blobs.
///
/// A store does not check that the blobs exist; [`Complete`](crate::Complete) does. Every method fails with
/// [`Error::Unavailable`](crate::Error::Unavailable) on a fault, and a write with [`Error::Full`](crate::Error::Full)
/// if there is no space. A change is durable on return.
#[async_trait]
pub trait Records: Send + Sync + fmt::Debug + fmt::Display + 'static {
    /// Reads a record. Counts as a use of it.
    async fn get(&self, namespace: Namespace, name: &RecordName) -> Result<Option<Record>>;

    /// Stores a record, replacing any older one.
    async fn put(&self, namespace: Namespace, name: &RecordName, record: Record) -> Result<()>;

    /// Stores a record unless the name has one, and returns whether it did.
    ///
    /// Of concurrent calls with different records, one wins. That does not hold against a concurrent [`Self::put`],
    /// nor in a bucket that ignores conditional writes.
    async fn put_if_absent(
        &self,
        namespace: Namespace,
        name: &RecordName,
        record: Record,
    ) -> Result<bool>;

    /// Deletes a record, if there is one.
    async fn delete(&self, namespace: Namespace, name: &RecordName) -> Result<()>;

    /// The names whose text begins with `prefix`, sorted.
    ///
    /// No store has an index of names, so this reads, and thereby uses, every record of the namespace.
    async fn list(&self, namespace: Namespace, prefix: &str) -> Result<Vec<RecordName>>;
}

/// What a record describes. Equal names in different namespaces are unrelated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Namespace {
    /// Action results, by the digest of the action.
    Results,
    /// Pages of the index of finished logs.
    LogPages,
    /// Remote assets, by a digest of their URI and qualifiers.
    Assets,
}

impl Namespace {
    /// Every namespace, in the order of its discriminant.
    pub const ALL: [Self; 3] = [Self::Results, Self::LogPages, Self::Assets];
}

/// The name of a record within its namespace.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RecordName {
    /// A digest. Its text is `FUNCTION/HASH/SIZE`.
    Digest(Digest),
    /// Any text.
    Text(Arc<str>),
}

impl RecordName {
    /// The digest under which format 1 stores the record.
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

/// A value, and the blobs and directory trees that it refers to. Cheap to clone.
///
/// References are stored without their digest function, so the reader supplies it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Record(Arc<ActionResult>);

impl Record {
    /// A record of `value`. Each blob has a label, which may be empty. `trees` are root directories.
    pub fn new(
        value: Vec<u8>,
        blobs: impl IntoIterator<Item = (String, Digest)>,
        trees: impl IntoIterator<Item = Digest>,
    ) -> Self {
        let file = |(path, digest): (String, Digest)| OutputFile {
            path,
            digest: Some(digest.to_proto()),
            ..OutputFile::default()
        };
        let directory = |root: Digest| OutputDirectory {
            root_directory_digest: Some(root.to_proto()),
            ..OutputDirectory::default()
        };
        Self(Arc::new(ActionResult {
            output_files: blobs.into_iter().map(file).collect(),
            output_directories: trees.into_iter().map(directory).collect(),
            stdout_raw: value,
            ..ActionResult::default()
        }))
    }

    /// The bytes that the writer gave to [`Self::new`].
    pub fn value(&self) -> &[u8] {
        &self.0.stdout_raw
    }

    /// The blobs, in order. `None` if one is not a digest of `function`.
    pub fn blobs(&self, function: Function) -> Option<Vec<Digest>> {
        let files = self.0.output_files.iter();
        files.map(|file| bbb_reapi::digest(function, file.digest.as_ref()?).ok()).collect()
    }

    /// The first blob for whose label `select` returns the digest function.
    pub fn find_blob(&self, select: impl Fn(&str) -> Option<Function>) -> Option<Digest> {
        let mut files = self.0.output_files.iter();
        files.find_map(|file| bbb_reapi::digest(select(&file.path)?, file.digest.as_ref()?).ok())
    }

    /// The roots of the trees, in order. `None` if one is not a digest of `function`.
    pub fn trees(&self, function: Function) -> Option<Vec<Digest>> {
        let roots = self.0.output_directories.iter().map(|tree| &tree.root_directory_digest);
        roots.map(|root| bbb_reapi::digest(function, root.as_ref()?).ok()).collect()
    }

    /// For stores: wraps a stored message.
    pub fn from_message(message: Arc<ActionResult>) -> Self {
        Self(message)
    }

    /// For stores: the message to store under [`RecordName::key`]. It includes a name that the key does not reveal.
    pub fn into_message(mut self, name: &RecordName) -> Arc<ActionResult> {
        if let RecordName::Text(text) = name {
            Arc::make_mut(&mut self.0).stderr_raw = text.as_bytes().to_vec();
        }
        self.0
    }

    pub(crate) fn message(&self) -> &ActionResult {
        &self.0
    }

    /// The name of a record that is stored under `key`.
    fn name(&self, key: Digest) -> RecordName {
        let text = str::from_utf8(&self.0.stderr_raw).map(RecordName::from);
        text.ok().filter(|name| name.key() == key).unwrap_or(key.into())
    }
}

/// For stores: implements [`Records::list`], given all `keys` of the namespace.
///
/// # Errors
/// Those of [`Records::get`].
pub async fn list_by_reading(
    records: &dyn Records,
    namespace: Namespace,
    keys: Vec<Digest>,
    prefix: &str,
) -> Result<Vec<RecordName>> {
    let reads = stream::iter(keys).map(|key| async move {
        let record = records.get(namespace, &key.into()).await;
        record.map(|record| record.map(|record| record.name(key)))
    });
    let found: Vec<_> = reads.buffer_unordered(CONCURRENT_READS).try_collect().await?;
    let mut names: Vec<_> = found.into_iter().flatten().collect();
    names.retain(|name| name.to_string().starts_with(prefix));
    names.sort_by_cached_key(RecordName::to_string);
    Ok(names)
}
