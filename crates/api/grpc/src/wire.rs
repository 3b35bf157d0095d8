//! A minimal gRPC layer through which the cache services pass blob data without copying it.
//!
//! Each request message is a [`Rope`] of received buffers. A response message ends with a shared
//! payload buffer. Content type, message prefix, deadlines and trailers follow gRPC's
//! "PROTOCOL-HTTP2". Requests may be compressed with gzip; other encodings are refused with
//! UNIMPLEMENTED.
//!
//! This module knows nothing of blobs or of services.

mod body;
mod call;
mod counted;
mod digests;
mod fields;
mod frames;
mod gzip;
mod message;
mod reply;
mod requests;
mod rope;
mod spooled;

pub use call::{Request, RequestReader};
pub(crate) use counted::counted;
pub use digests::{digest_field, digest_len};
pub use fields::{Fields, Value, WireError};
pub use frames::{FrameError, Frames};
pub use gzip::inflated;
pub use message::Message;
pub use reply::{Response, refuse, streaming, unary};
pub use requests::Requests;
pub use rope::Rope;
pub(crate) use spooled::spooled;
