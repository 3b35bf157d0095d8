//! Handles `FindMissingBlobs`. Requests have thousands of digests, so they are parsed in place.

use std::{fmt, str, sync::Arc};

use bbb_digest::Digest;
use bbb_reapi::{Invalid, proto::reapi, requested_function};
use bbb_tracker::Transfer;
use bytes::Bytes;
use tonic::Status;

use crate::{
    ServiceContext, caller,
    context::{self, undecodable},
    status::IntoStatus as _,
    wire::{Fields, Message, Request, Response, Value, WireError, digest_field, digest_len},
};

/// A digest without hash and size. Please sends one for each symlink among a rule's outputs. It
/// names no blob, so nothing is missing.
const UNSET: (&[u8], i64) = (&[], 0);

/// Handles `FindMissingBlobs`.
pub(super) async fn handle(context: Arc<ServiceContext>, request: Request) -> Response {
    let caller = caller::of(request.extensions());
    let meter = context.meter(&request);
    context
        .unary(request, async |message| {
            let (instance, digests) = parse(&message)?;
            drop(message);
            let cas = context.stores(&caller, &context::instance(&instance)?)?.cas;
            let missing = cas.find_missing(&digests).await;
            let missing = missing.map_err(|error| error.into_status())?;
            let [requested_bytes, missing_bytes] =
                [&digests, &missing].map(|blobs| blobs.iter().map(Digest::size_bytes).sum::<u64>());
            meter.count(&instance, Transfer::Missing, missing.len(), missing_bytes);
            meter.count(
                &instance,
                Transfer::Present,
                digests.len().saturating_sub(missing.len()),
                requested_bytes.saturating_sub(missing_bytes),
            );
            // Each digest has a key and a length of up to two bytes before it.
            let len: usize = missing.iter().map(|digest| digest_len(digest) + 3).sum();
            let memory = context.replies.reserve_reply(len as u64).await?;
            let mut response = Vec::with_capacity(len);
            // Field 2 is `missing_blob_digests`.
            missing.iter().for_each(|digest| digest_field(2, digest, &mut response));
            Ok(Message::encoded(memory.holding(response)))
        })
        .await
}

/// The instance and the digests of a `FindMissingBlobsRequest`, whose fields are 1 `instance_name`,
/// 2 `blob_digests` and 3 `digest_function`.
///
/// It takes two passes, because the digest function follows the digests that depend on it.
fn parse(message: &Bytes) -> Result<(String, Vec<Digest>), Status> {
    let mut instance: &[u8] = &[];
    let mut function = 0;
    let mut first = None;
    let mut count = 0;
    for field in Fields::new(message) {
        match field.map_err(undecodable)? {
            (1, Value::Bytes(name)) => instance = name,
            (2, Value::Bytes(digest)) => {
                if first.is_none() && !matches!(hash_and_size(digest), Ok(UNSET)) {
                    first = Some(digest);
                }
                count += 1;
            }
            // Enumerations are varints whose lower 32 bits count.
            (3, Value::Varint(code)) => function = code as i32,
            _ => {}
        }
    }
    let first_digest = first.map(hash_and_size).transpose().map_err(undecodable)?;
    let first_digest = first_digest.map(|(hash, _)| reapi::Digest {
        hash: String::from_utf8_lossy(hash).into_owned(),
        size_bytes: 0,
    });
    let function =
        requested_function(function, first_digest.as_ref()).map_err(|error| error.into_status())?;
    let mut digests = Vec::with_capacity(count);
    let mut index = 0;
    for field in Fields::new(message) {
        if let Ok((2, Value::Bytes(digest))) = field {
            let (hash, size_bytes) =
                hash_and_size(digest).map_err(|error| invalid_digest(index, error))?;
            // `map_err` would copy each digest once more.
            match Digest::parse_bytes(function, hash, size_bytes) {
                Ok(digest) => digests.push(digest),
                Err(_) if (hash, size_bytes) == UNSET => {}
                Err(error) => return Err(invalid_digest(index, error)),
            }
            index += 1;
        }
    }
    let instance = str::from_utf8(instance).map_err(undecodable)?.to_owned();
    Ok((instance, digests))
}

#[cold]
fn invalid_digest(index: usize, error: impl fmt::Display) -> Status {
    Invalid::new(format!("blob_digests[{index}]"), error.to_string()).into_status()
}

/// The fields of an encoded `Digest`.
#[inline]
fn hash_and_size(digest: &[u8]) -> Result<(&[u8], i64), WireError> {
    let mut hash: &[u8] = &[];
    let mut size_bytes = 0;
    for field in Fields::new(digest) {
        match field? {
            (1, Value::Bytes(bytes)) => hash = bytes,
            (2, Value::Varint(value)) => size_bytes = value.cast_signed(),
            _ => {}
        }
    }
    Ok((hash, size_bytes))
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;
    use bbb_reapi::ToProto as _;
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;

    #[test]
    fn parses_requests_encoded_by_prost() {
        for function in Function::ALL {
            let digests: Vec<_> =
                (0..100u8).map(|byte| Digest::of(function, &vec![byte; byte.into()])).collect();
            let request = reapi::FindMissingBlobsRequest {
                instance_name: "a/b".into(),
                blob_digests: digests.iter().map(|digest| digest.to_proto()).collect(),
                digest_function: bbb_reapi::function_code(function) as i32,
            };
            let parsed = parse(&request.encode_to_vec().into()).unwrap();
            assert_eq!(parsed, ("a/b".to_owned(), digests));
        }
    }

    #[test]
    fn names_the_digest_that_is_wrong() {
        let good = Digest::of(Function::Sha256, b"x").to_proto();
        let bad = reapi::Digest { size_bytes: -1, ..good.clone() };
        let request =
            reapi::FindMissingBlobsRequest { blob_digests: vec![good, bad], ..Default::default() };
        let status = parse(&request.encode_to_vec().into()).unwrap_err();
        assert_eq!(status.code(), tonic::Code::InvalidArgument);
        assert!(status.message().starts_with("blob_digests[1]"), "{}", status.message());
    }

    #[test]
    fn skips_digests_without_hash_and_size() {
        let blob = Digest::of(Function::Sha1, b"x");
        let parse = |blob_digests| {
            let request = reapi::FindMissingBlobsRequest { blob_digests, ..Default::default() };
            parse(&request.encode_to_vec().into()).map(|(_, digests)| digests)
        };
        let unset = reapi::Digest::default;
        assert_eq!(parse(vec![unset()]).unwrap(), []);
        assert_eq!(parse(vec![unset(), blob.to_proto(), unset()]).unwrap(), [blob]);
        let only_size = reapi::Digest { size_bytes: 1, ..unset() };
        let status = parse(vec![unset(), blob.to_proto(), only_size]).unwrap_err();
        assert!(status.message().starts_with("blob_digests[2]"), "{status}");
    }

    proptest! {
        #[test]
        fn random_bytes_do_not_panic_the_parser(bytes: Vec<u8>) {
            let _ = parse(&bytes.into());
        }
    }
}
