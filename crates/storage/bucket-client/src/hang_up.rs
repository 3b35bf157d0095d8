//! Finds out whether a server that hung up on an upload is full, for `store.rs`.
//!
//! A server may answer a write before it has read the body, and close the connection. The HTTP
//! client is then still sending: it reports the broken connection and drops the answer. The larger
//! the body, the more surely every retry ends the same way. A test write of one byte is sent
//! completely, so its answer does arrive.

use object_store::{
    ObjectStore, ObjectStoreExt as _, PutPayload,
    client::{HttpError, HttpErrorKind},
    path::Path,
};

use super::retry::{ErrorClass, cause, class_of};

/// A body up to this size is sent before an answer can arrive.
const MAX_SENT_AT_ONCE_BYTES: u64 = 16 << 10;

/// Whether the error of an upload of `body_bytes` may stand for an answer that was dropped.
pub(super) fn may_hide_answer(error: &object_store::Error, body_bytes: u64) -> bool {
    let kind = cause::<HttpError>(error).map(HttpError::kind);
    body_bytes > MAX_SENT_AT_ONCE_BYTES
        && matches!(kind, Some(HttpErrorKind::Interrupted | HttpErrorKind::Request))
}

/// Writes one byte to `key`, and returns the error if the server says that it is full.
pub(super) async fn full_error(store: &dyn ObjectStore, key: &Path) -> Option<object_store::Error> {
    let error = store.put(key, PutPayload::from_static(b"?")).await.err()?;
    (class_of(&error) == ErrorClass::Full).then_some(error)
}
