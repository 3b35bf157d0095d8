//! The files that build events name, and the CAS blobs that their URIs refer to. Part of the
//! `Build` that the web UI shows.

use bbb_digest::{Digest, Function, InstanceName};
use serde::Serialize;

/// A file that an event names or contains.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct File {
    /// The name, such as `test.log`, or an output's path below `bazel-bin`.
    pub name: String,
    /// A `bytestream://` URI, a `file://` URI on the client, or empty. Not safe to use as a link.
    pub uri: String,
    /// The text of a file that was sent inline.
    pub contents: Option<String>,
    /// The size, if known.
    pub size_bytes: Option<u64>,
}

impl File {
    /// The blob that the URI names, whatever its host. Bazel also names blobs it never uploaded.
    ///
    /// The form is `bytestream://HOST[/INSTANCE]/blobs/[FUNCTION/]HASH/SIZE`.
    pub fn blob(&self) -> Option<(InstanceName, Digest)> {
        let address = self.uri.strip_prefix("bytestream://")?;
        let (instance, blob) = address[address.find('/')?..].split_once("/blobs/")?;
        let (hash, size) = blob.rsplit_once('/')?;
        let (function, hash) = match hash.split_once('/') {
            Some((name, hash)) => (Function::from_name(name)?, hash),
            None => (Function::inferred_from_hex_len(hash.len())?, hash),
        };
        let digest = Digest::parse(function, hash, size.parse().ok()?).ok()?;
        Some((instance.trim_matches('/').parse().ok()?, digest))
    }
}

/// A node in the graph of output files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileSet {
    /// The set's own files.
    pub files: Vec<File>,
    /// The ids of the sets that it includes.
    pub file_sets: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blob(uri: String) -> Option<(String, Digest)> {
        let (instance, digest) = File { uri, ..File::default() }.blob()?;
        Some((instance.to_string(), digest))
    }

    #[test]
    fn parses_bytestream_uris() {
        for (path, instance, function) in [
            ("blobs", "", Function::Sha256),
            ("a/b/blobs", "a/b", Function::Sha256),
            ("a/blobs/blake3", "a", Function::Blake3),
        ] {
            let digest = Digest::of(function, b"abc");
            let uri = format!("bytestream://[::1]:1234/{path}/{}/3", digest.hex());
            assert_eq!(blob(uri), Some((instance.to_owned(), digest)));
        }
    }

    #[test]
    fn other_uris_name_no_blob() {
        let hash = Digest::empty(Function::Sha256).hex();
        assert_eq!(blob(format!("file:///blobs/{hash}/0")), None);
        assert_eq!(blob(format!("bytestream://host/blobs/{hash}/-1")), None);
        assert_eq!(blob(format!("bytestream://host/blobs/crc/{hash}/0")), None);
    }
}
