//! The JSON form of digests, for `serialize_with` on the public types of this crate.

use bbb_digest::Digest;
use serde::Serializer;

/// Writes `hash/size`.
pub(crate) fn digest<S: Serializer>(digest: &Digest, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{}/{}", digest.hex(), digest.size_bytes()))
}
