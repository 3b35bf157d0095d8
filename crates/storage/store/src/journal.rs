//! The trait for stores of log journals, and the names of journal entries.
//!
//! A node journals its live logs, so that they outlive the node. Each entry has the bytes that
//! these logs gained since the previous entry. `bbb-logs` writes and reads journals; the bucket or
//! a local folder stores them.

use std::fmt;

use bbb_dyn_async::dyn_async;
use bbb_reapi::{LogHost, LogId};
use bytes::Bytes;

use crate::Result;

/// The maximum size of an entry, compressed or uncompressed.
pub const MAX_ENTRY_BYTES: u64 = 5 << 20;

/// Storage for journal entries.
#[dyn_async]
pub trait JournalStore: Send + Sync + fmt::Debug + 'static {
    /// Writes an entry. When this returns, it survives this process.
    ///
    /// # Errors
    /// [`Error::Full`](crate::Error::Full), or [`Error::Unavailable`](crate::Error::Unavailable) on
    /// any fault.
    async fn write(&self, entry: &EntryName, bytes: Bytes) -> Result<()>;

    /// Lists a node's entries from `since_ms` on, oldest first. A very long list is truncated.
    ///
    /// # Errors
    /// [`Error::Unavailable`](crate::Error::Unavailable) on any fault.
    async fn list(&self, host: LogHost, since_ms: u64) -> Result<Vec<EntryName>>;

    /// Reads an entry, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// [`Error::Unavailable`](crate::Error::Unavailable) on any fault.
    async fn read(&self, entry: &EntryName) -> Result<Option<Bytes>>;

    /// Deletes entries, ignoring those that do not exist.
    ///
    /// # Errors
    /// [`Error::Unavailable`](crate::Error::Unavailable) on any fault. Any of the entries may
    /// remain.
    async fn remove(&self, entries: &[EntryName]) -> Result<()>;
}

/// The name of a journal entry: `HOST/TIME-INCARNATION-FILTER`, in hex.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct EntryName {
    /// The node that wrote the entry.
    pub host: LogHost,
    /// The creation time in Unix milliseconds. Unique within one process.
    pub at_ms: u64,
    /// A random ID of the writing process.
    pub incarnation: u32,
    /// The logs that the entry may contain.
    pub filter: LogBloomFilter,
}

impl EntryName {
    /// The directory name of a node's entries.
    pub fn folder(host: LogHost) -> String {
        format!("{:016x}", host.0)
    }

    /// The lexicographic lower bound for the file names of entries created at or after `at_ms`.
    pub fn since(at_ms: u64) -> String {
        format!("{at_ms:012x}")
    }

    /// The file name within the node's directory.
    pub fn file(&self) -> String {
        format!("{}-{:08x}-{}", Self::since(self.at_ms), self.incarnation, self.filter)
    }

    /// Parses the exact form that [`Self::file`] writes.
    pub fn parse(host: LogHost, file: &str) -> Option<Self> {
        let mut parts = file.splitn(3, '-');
        let at_ms = u64::from_str_radix(parts.next()?, 16).ok()?;
        let incarnation = u32::from_str_radix(parts.next()?, 16).ok()?;
        let name = Self { host, at_ms, incarnation, filter: LogBloomFilter::parse(parts.next()?)? };
        (name.file() == file).then_some(name)
    }
}

impl fmt::Display for EntryName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", Self::folder(self.host), self.file())
    }
}

/// A Bloom filter of the logs in an entry, which lets readers skip entries by name. The false
/// positive rate is 1 in 70 with 16 logs, and 1 in 6 with 64.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct LogBloomFilter([u64; 4]);

impl LogBloomFilter {
    /// The positions of a log's two bits, from the random part of its number. The channel is mixed
    /// in, because an action's stdout and stderr share a number.
    fn bits(log: LogId) -> [u8; 2] {
        let number = log.number as u16;
        [number as u8 ^ log.channel as u8, (number >> 8) as u8]
    }

    /// Records that the entry holds bytes of `log`.
    pub fn add(&mut self, log: LogId) {
        for bit in Self::bits(log) {
            self.0[usize::from(bit / 64)] |= 1 << (bit % 64);
        }
    }

    /// False only if the entry holds no bytes of `log`.
    pub fn may_have(&self, log: LogId) -> bool {
        Self::bits(log).iter().all(|bit| self.0[usize::from(bit / 64)] >> (bit % 64) & 1 == 1)
    }

    fn parse(text: &str) -> Option<Self> {
        let mut words = [0; 4];
        for (at, word) in words.iter_mut().enumerate() {
            *word = u64::from_str_radix(text.get(at * 16..at * 16 + 16)?, 16).ok()?;
        }
        Some(Self(words))
    }
}

impl fmt::Display for LogBloomFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|word| write!(f, "{word:016x}"))
    }
}
