//! Masks the secrets of a call in the build events of its command, before they leave the worker.
//!
//! Events also name blobs, such as `test.log`. A build tool may fetch those, so they never change.
//! Instead the event gets the name of a masked copy, which is what pages then show.

use std::io::{self, Read as _};

use anyhow::Context as _;
use axum::{
    body::Body as WholeBody,
    http::{HeaderMap, HeaderValue, header::AUTHORIZATION},
};
use bbb_build_events::{
    File,
    relay::{self, RelayedEvent},
};
use bbb_digest::{Digest, Function, InstanceName};
use bbb_masking::{Extent, MASK, Secrets};
use bbb_reapi::{
    BlobResource, Compressor,
    proto::bytestream::{ReadRequest, WriteRequest, byte_stream_client::ByteStreamClient},
};
use bbb_sync::{Budget, spawn_blocking};
use flate2::{Compression, read::MultiGzDecoder, write::GzEncoder};
use futures::{FutureExt as _, StreamExt as _, stream};
use tonic::{body::Body, metadata::MetadataMap, transport::Channel};

/// A larger file is not searched, and its event no longer names it.
const MAX_FILE_BYTES: u64 = 32 << 20;

/// For the files of all streams of a worker.
pub(super) const MEMORY_BYTES: u64 = 2 * MAX_FILE_BYTES;

/// The events that have arrived go to a thread for blocking work together.
const MAX_BATCH_EVENTS: usize = 256;

const CONCURRENT_FILES: usize = 16;
const WRITE_PIECE_BYTES: usize = 512 << 10;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// Masks the event streams of one connection.
#[derive(Clone)]
pub(super) struct EventMasker {
    secrets: Secrets,
    channel: Channel,
    credential: HeaderValue,
    memory: Budget,
}

impl EventMasker {
    /// `None` if there is nothing to mask.
    pub(super) fn new(
        secrets: &[String],
        channel: &Channel,
        credential: &HeaderValue,
        memory: &Budget,
    ) -> Option<Self> {
        (!secrets.is_empty()).then(|| Self {
            secrets: Secrets::new(secrets, Extent::Parts),
            channel: channel.clone(),
            credential: credential.clone(),
            memory: memory.clone(),
        })
    }

    /// The body of `PublishBuildToolEventStream` without the secrets. One that cannot be parsed
    /// ends with an error.
    pub(super) fn mask_stream(self, body: Body) -> Body {
        let events =
            relay::events(bbb_grpc::build_events::event_pieces(WholeBody::new(body))).boxed();
        let batches = events.ready_chunks(MAX_BATCH_EVENTS).then(move |batch| {
            let masker = self.clone();
            async move { masker.mask_batch(batch.into_iter().collect::<Result<_, _>>()?).await }
        });
        Body::new(WholeBody::from_stream(batches))
    }

    /// The masked events as gRPC messages.
    async fn mask_batch(&self, events: Vec<RelayedEvent>) -> anyhow::Result<Vec<u8>> {
        let secrets = self.secrets.clone();
        let mut events = spawn_blocking(move || mask_texts(&secrets, events)).await?;
        let mut copies = Vec::new();
        for (file, uri) in events.iter_mut().flat_map(RelayedEvent::diagnostic_blobs) {
            copies.push(self.replace_file(file, uri).boxed());
        }
        stream::iter(copies).buffer_unordered(CONCURRENT_FILES).count().boxed().await;
        let mut messages = Vec::new();
        for event in events.iter().map(RelayedEvent::encode) {
            // The message is not compressed.
            messages.push(0);
            messages.extend(u32::try_from(event.len())?.to_be_bytes());
            messages.extend(event);
        }
        Ok(messages)
    }

    /// Makes `uri` name a masked copy if `file` has a secret, and nothing if that is not known.
    async fn replace_file(&self, file: File, uri: &mut String) {
        match self.masked_copy(&file).await {
            Ok(None) => {}
            Ok(Some(copy)) => *uri = format!("bytestream://cluster/{copy}"),
            Err(error) => {
                let error = format!("{error:#}");
                tracing::debug!(error, "Failed to mask a file of a build; its pages will lack it");
                uri.clear();
            }
        }
    }

    async fn masked_copy(&self, file: &File) -> anyhow::Result<Option<BlobResource>> {
        let (instance, digest) = file.blob().context("it is not a blob")?;
        anyhow::ensure!(digest.size_bytes() <= MAX_FILE_BYTES, "it is too large");
        let _memory = self.memory.reserve(2 * digest.size_bytes()).await;
        let resource = BlobResource { instance, digest, compressor: Compressor::Identity };
        let bytes = self.read(&resource).await?;
        let secrets = self.secrets.clone();
        let Some(masked) = spawn_blocking(move || mask_file(&secrets, &bytes)).await?? else {
            return Ok(None);
        };
        let digest = self.write(&resource.instance, masked).await?;
        Ok(Some(BlobResource { digest, ..resource }))
    }

    async fn read(&self, blob: &BlobResource) -> anyhow::Result<Vec<u8>> {
        let request = ReadRequest { resource_name: blob.to_string(), ..ReadRequest::default() };
        let mut client = ByteStreamClient::new(self.channel.clone());
        let mut pieces = client.read(self.request(request)).await?.into_inner();
        let mut bytes = Vec::new();
        while let Some(piece) = pieces.message().await? {
            bytes.extend_from_slice(&piece.data);
        }
        Ok(bytes)
    }

    async fn write(&self, instance: &InstanceName, bytes: Vec<u8>) -> anyhow::Result<Digest> {
        let digest = Digest::of(Function::Sha256, &bytes);
        let id = uuid::Uuid::new_v4();
        let hash = digest.hex();
        let name = format!("{instance}/uploads/{id}/blobs/{hash}/{}", bytes.len());
        let piece = |(index, data): (usize, &[u8])| WriteRequest {
            resource_name: name.trim_start_matches('/').to_owned(),
            write_offset: (index * WRITE_PIECE_BYTES) as i64,
            finish_write: (index + 1) * WRITE_PIECE_BYTES >= bytes.len(),
            data: data.to_vec(),
        };
        let pieces = Vec::from_iter(bytes.chunks(WRITE_PIECE_BYTES).enumerate().map(piece));
        drop(bytes);
        ByteStreamClient::new(self.channel.clone())
            .write(self.request(stream::iter(pieces)))
            .await?;
        Ok(digest)
    }

    fn request<M>(&self, message: M) -> tonic::Request<M> {
        let mut request = tonic::Request::new(message);
        let headers = HeaderMap::from_iter([(AUTHORIZATION, self.credential.clone())]);
        *request.metadata_mut() = MetadataMap::from_headers(headers);
        request
    }
}

fn mask(secrets: &Secrets, text: &[u8]) -> io::Result<Vec<u8>> {
    let mut masked = Vec::with_capacity(text.len());
    secrets.copy(text, &mut masked)?;
    Ok(masked)
}

fn mask_texts(secrets: &Secrets, mut events: Vec<RelayedEvent>) -> Vec<RelayedEvent> {
    for event in &mut events {
        event.rewrite_text(&|text| secrets.mask(text, MASK));
    }
    events
}

/// `None` if the file has no secret. Bazel compresses its profile, which names commands.
fn mask_file(secrets: &Secrets, bytes: &[u8]) -> io::Result<Option<Vec<u8>>> {
    if !bytes.starts_with(&GZIP_MAGIC) {
        return Ok(Some(mask(secrets, bytes)?).filter(|masked| masked != bytes));
    }
    let mut text = Vec::new();
    if MultiGzDecoder::new(bytes).take(MAX_FILE_BYTES + 1).read_to_end(&mut text)? as u64
        > MAX_FILE_BYTES
    {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let masked = mask(secrets, &text)?;
    if masked == text {
        return Ok(None);
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    io::copy(&mut &*masked, &mut encoder)?;
    encoder.finish().map(Some)
}

#[cfg(test)]
mod tests {
    use bbb_build_events::{MessagePiece, script};
    use futures::TryStreamExt as _;

    use super::*;

    #[tokio::test]
    async fn each_event_of_a_batch_keeps_its_own_text_without_the_secrets() {
        let texts = ["one sésame\n", "", "two sÃ©same\n", "three\n"];
        let requests = script::encoded("sésame", texts.map(script::progress));
        let piece = |bytes: Vec<u8>| Ok(MessagePiece { bytes: bytes.into(), ends_message: true });
        let events = relay::events(stream::iter(requests).map(piece)).try_collect().await.unwrap();
        let masked = mask_texts(&Secrets::new(["sésame"], Extent::Parts), events);
        let masked = Vec::from_iter(masked.iter().map(RelayedEvent::encode));
        let build = script::fold(masked.iter().map(Vec::as_slice), 100);
        assert_eq!(build.log.head, "one ***\ntwo ***\nthree\n");
        assert!(masked[0].windows(7).any(|id| id == "sésame".as_bytes()));
    }

    #[test]
    fn only_a_file_with_a_secret_gets_a_copy_also_if_it_is_compressed() {
        let secrets = Secrets::new(["sesame"], Extent::Parts);
        assert_eq!(mask_file(&secrets, b"open").unwrap(), None);
        assert_eq!(mask_file(&secrets, b"open sesame").unwrap().unwrap(), b"open ***");
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        io::copy(&mut &b"open sesame"[..], &mut encoder).unwrap();
        let copy = mask_file(&secrets, &encoder.finish().unwrap()).unwrap().unwrap();
        assert_eq!(io::read_to_string(MultiGzDecoder::new(&*copy)).unwrap(), "open ***");
    }
}
