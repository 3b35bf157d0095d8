//! Limits on the size of requests and replies, for all services. `docs/reference/limits.md` lists
//! them for users.

/// The maximum request message size in bytes: gRPC's default of 4 MiB, plus space for the fields
/// around a blob's data.
pub const MAX_MESSAGE_BYTES: usize = (4 << 20) + (64 << 10);

/// The largest reply whose size the server chooses, in bytes: the default limit of gRPC's
/// libraries.
pub const MAX_REPLY_BYTES: usize = 4 << 20;

/// The announced limit on the total blob bytes of a batch. Each blob adds about 100 bytes of
/// overhead, so the margin to [`MAX_REPLY_BYTES`] allows 5,000 blobs.
pub const MAX_BATCH_BYTES: u64 = (4 << 20) - (512 << 10);

/// How many bytes of blobs a batch may really hold. recc, and Buck2 with `capabilities = false`,
/// never read [`MAX_BATCH_BYTES`] and fill batches to just below this.
pub const MAX_ACCEPTED_BATCH_BYTES: u64 = 4 << 20;

/// The largest `BatchUpdateBlobs` request, in bytes. Buck2 counts only the data of a batch, so the
/// digests of tiny blobs can make the message several times larger.
pub const MAX_BATCH_MESSAGE_BYTES: usize = 16 << 20;

/// Replies up to this size, in bytes, never wait for memory, so slow readers of large replies
/// cannot delay them.
pub(crate) const SMALL_REPLY_BYTES: u64 = 64 << 10;

/// The largest message of the services that carry no data, in bytes.
pub const MAX_SMALL_MESSAGE_BYTES: usize = 64 << 10;
