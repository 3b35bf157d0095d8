//! The dependencies and request checks that the cache services share.

use std::{fmt, sync::Arc};

use bbb_access::{Caller, Gate, Rights};
use bbb_digest::{Digest, InstanceName, InstanceNameError};
use bbb_reapi::{
    Invalid, RequestMetadata, parts, proto::reapi, requested_function, required_digest,
};
use bbb_store::{Cas, Error, Stores};
use bbb_tracker::{Tracker, TransferMeter};
use bytes::Bytes;
use tonic::Status;

use crate::{
    Budget,
    limits::{MAX_ACCEPTED_BATCH_BYTES, SMALL_REPLY_BYTES},
    request_metadata,
    status::IntoStatus as _,
    wire::{Message, Request, RequestReader, Response, spooled, unary},
};

/// A message that cannot be decoded is the client's fault.
pub(crate) fn undecodable(error: impl fmt::Display) -> Status {
    Invalid::new("message", format!("cannot be decoded: {error}")).into_status()
}

/// Refuses a message that would take many times its own memory once it is decoded.
pub(crate) fn check_decoded_size(shape: &parts::Shape, message: &[u8]) -> Result<(), Status> {
    parts::check_request(shape, message).map_err(|invalid| invalid.into_status())
}

/// Parses the digest in a request's `field`, by the function that the request names or implies.
pub(crate) fn request_digest(
    function: i32,
    field: &str,
    wire: Option<&reapi::Digest>,
) -> Result<Digest, Status> {
    let function = requested_function(function, wire).map_err(Invalid::into_status)?;
    required_digest(function, field, wire).map_err(Invalid::into_status)
}

/// The dependencies of a cache service: request reader, reply budget and stores.
#[derive(Clone)]
pub struct ServiceContext {
    /// How requests are read.
    pub wire: RequestReader,
    /// The budget that large replies hold until they are sent.
    pub replies: Budget,
    /// Checks a caller's permissions and returns its stores.
    pub gate: Gate,
    /// The maximum blob size in bytes.
    pub max_blob_bytes: u64,
    /// Records the calls of clients.
    pub tracker: Tracker,
}

/// Parses the field `instance_name` of a request.
pub(crate) fn instance(name: &str) -> Result<InstanceName, Status> {
    let parsed: Result<InstanceName, InstanceNameError> = name.parse();
    parsed.map_err(|error| Invalid::new("instance_name", error).into_status())
}

impl ServiceContext {
    /// The stores for a request that reads.
    pub(crate) fn stores(
        &self,
        caller: &Caller,
        instance: &InstanceName,
    ) -> Result<Stores, Status> {
        self.gate.stores(caller, instance).map_err(Error::into_status)
    }

    /// The stores for a request that writes blobs.
    pub(crate) fn writable_stores(
        &self,
        caller: &Caller,
        instance: &InstanceName,
    ) -> Result<Stores, Status> {
        self.gate.stores_for(caller, instance, Rights::STORE_BLOBS).map_err(Error::into_status)
    }

    /// The CAS in which a split stores its chunks. The right to read is enough; see
    /// [`Gate::cas_for_splitting`].
    pub(crate) fn cas_for_splitting(
        &self,
        caller: &Caller,
        instance: &InstanceName,
    ) -> Result<Arc<dyn Cas>, Status> {
        self.gate.cas_for_splitting(caller, instance).map_err(Error::into_status)
    }

    /// The caller's rights in an instance, if one of `needed` is among them.
    pub(crate) fn authorize(
        &self,
        caller: &Caller,
        instance: &InstanceName,
        needed: Rights,
    ) -> Result<Rights, Status> {
        self.gate.authorize(caller, instance, needed).map_err(Error::into_status)
    }

    /// The metadata of a request, for the tracker. It is not decoded if nothing is recorded.
    pub(crate) fn metadata(&self, request: &Request) -> RequestMetadata {
        if self.tracker.is_on() {
            request_metadata::of(request.headers())
        } else {
            RequestMetadata::default()
        }
    }

    /// Counts the blobs of a request for its invocation.
    pub(crate) fn meter(&self, request: &Request) -> TransferMeter<'_> {
        let client = || bbb_port::client::of(request.headers(), request.extensions());
        self.tracker.meter(self.metadata(request), client)
    }

    /// Handles a unary call whose reply may hold memory of `replies`.
    pub(crate) async fn unary<F>(
        &self,
        request: Request,
        handler: impl FnOnce(Bytes) -> F,
    ) -> Response
    where
        F: Future<Output = Result<Message, Status>>,
    {
        let respond = async |bytes, _| {
            let message = handler(bytes).await?;
            let is_large = message.payload_bytes() > SMALL_REPLY_BYTES;
            let response = unary(message);
            Ok(if is_large { spooled(response, &self.replies) } else { response })
        };
        self.wire.one_message(request, respond).await
    }

    /// Encodes a reply whose memory stays reserved until it is sent.
    pub(crate) async fn reply(&self, reply: &impl prost::Message) -> Result<Message, Status> {
        let memory = self.replies.reserve_reply(reply.encoded_len() as u64).await?;
        Ok(Message::encoded(memory.holding(reply.encode_to_vec())))
    }

    /// Refuses a blob above the size limit.
    pub(crate) fn check_size(&self, digest: &Digest) -> Result<(), Invalid> {
        if digest.size_bytes() <= self.max_blob_bytes {
            return Ok(());
        }
        let what = format!(
            "{} bytes exceed the limit of {} bytes for a blob (half of --cache_size, or a constant if --bucket is set)",
            digest.size_bytes(),
            self.max_blob_bytes
        );
        Err(Invalid::new("digest.size_bytes", what))
    }
}

/// Refuses a batch whose blobs, listed in `field`, are too large in total.
pub(crate) fn check_batch(field: &str, total_bytes: u64) -> Result<(), Status> {
    if total_bytes <= MAX_ACCEPTED_BATCH_BYTES {
        return Ok(());
    }
    let what = format!(
        "{total_bytes} bytes of blobs exceed the fixed limit of {MAX_ACCEPTED_BATCH_BYTES} bytes for a batch: \
         split the batch, or use ByteStream"
    );
    Err(Invalid::new(field, what).into_status())
}
