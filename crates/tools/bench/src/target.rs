//! [`Target`]: a server that the benchmark measures, with its connections, its capabilities, and
//! the CAS and ByteStream calls that workloads share.

use std::collections::HashSet;

use bbb_reapi::proto::bytestream::{ReadRequest, WriteResponse};
use bbb_reapi::proto::reapi::{self as reapi, batch_update_blobs_request, compressor};
use bytes::Bytes;
use prost::Message;

use crate::client::{Client, ResponseBody, decode};
use bbb_digest::Function;

use crate::digest::{Digest, FunctionExt as _};
use crate::failure::Failure;
use crate::payload::Blob;
use crate::wire::RequestBody;

/// The default and maximum batch size: gRPC's usual 4 MiB message limit less a margin.
const MAX_BATCH_BYTES: usize = (4 << 20) - (64 << 10);
/// Allowance for the encoding overhead of each blob in a batch.
const BATCH_ENTRY_BYTES: usize = 128;
/// Digests in one FindMissingBlobs.
const FIND_MISSING_DIGESTS: usize = 10_000;

const FIND_MISSING: &str =
    "/build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs";
const BATCH_UPDATE: &str =
    "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchUpdateBlobs";
const GET_CAPABILITIES: &str = "/build.bazel.remote.execution.v2.Capabilities/GetCapabilities";
const WRITE: &str = "/google.bytestream.ByteStream/Write";
const READ: &str = "/google.bytestream.ByteStream/Read";

/// The features that a server supports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Features {
    /// Bytes of blobs in one batch.
    pub(crate) batch_bytes: usize,
    /// Whether it runs actions.
    pub(crate) execution: bool,
    /// Whether ByteStream supports zstd.
    pub(crate) zstd: bool,
    /// Whether clients may write action results.
    pub(crate) update_results: bool,
    /// Whether a `--through` node is configured.
    pub(crate) through: bool,
}

/// Settings common to all requests.
#[derive(Clone, Debug)]
pub(crate) struct RequestSettings {
    pub(crate) instance: String,
    pub(crate) function: Function,
    /// Data per message of a write.
    pub(crate) message_bytes: usize,
}

/// A server under load.
pub(crate) struct Target {
    /// Its name in reports.
    pub(crate) label: String,
    /// Its process, if it is on this machine and was named.
    pub(crate) pid: Option<u32>,
    /// False for the minimal server of `--ceiling`, which stores nothing, so its reads cannot be
    /// verified.
    pub(crate) has_storage: bool,
    /// Another node of its cluster (`--through`), from which workloads read what they wrote to this
    /// one.
    pub(crate) through: Option<Box<Target>>,
    /// Further processes whose CPU time is reported (`--also_pid`).
    pub(crate) also: Vec<u32>,
    pub(crate) client: Client,
    pub(crate) request_settings: RequestSettings,
    pub(crate) features: Features,
}

impl Target {
    /// Asks the server for its capabilities.
    ///
    /// # Errors
    /// Any [`Failure`].
    pub(crate) async fn new(
        label: impl Into<String>,
        pid: Option<u32>,
        client: Client,
        request_settings: RequestSettings,
    ) -> Result<Self, Failure> {
        let mut target = Self {
            label: label.into(),
            pid,
            has_storage: true,
            through: None,
            also: Vec::new(),
            client,
            request_settings,
            features: Features::default(),
        };
        target.features = features(&target.capabilities().await?);
        Ok(target)
    }

    /// Adds the `--through` node.
    pub(crate) fn with_through(self, through: Self) -> Self {
        let features = Features { through: true, ..self.features };
        Self { through: Some(Box::new(through)), features, ..self }
    }

    /// The `--through` node.
    ///
    /// # Errors
    /// [`Failure::BadResponse`] if there is none. Workloads declare this need, so that is a bug.
    pub(crate) fn through(&self) -> Result<&Self, Failure> {
        self.through
            .as_deref()
            .ok_or_else(|| Failure::bad_response("no --through node is configured"))
    }

    pub(crate) async fn capabilities(&self) -> Result<reapi::ServerCapabilities, Failure> {
        let instance_name = self.request_settings.instance.clone();
        self.client.unary(GET_CAPABILITIES, &reapi::GetCapabilitiesRequest { instance_name }).await
    }

    /// The FindMissingBlobs request for `blob_digests`.
    pub(crate) fn find_missing_request(
        &self,
        blob_digests: Vec<Digest>,
    ) -> reapi::FindMissingBlobsRequest {
        reapi::FindMissingBlobsRequest {
            instance_name: self.request_settings.instance.clone(),
            blob_digests,
            digest_function: self.request_settings.function.proto_value(),
        }
    }

    /// Sends an encoded FindMissingBlobs request and gives the encoded answer.
    pub(crate) async fn find_missing_encoded(&self, request: &Bytes) -> Result<Bytes, Failure> {
        self.client.call(FIND_MISSING, RequestBody::encoded(request)?).await?.only_message().await
    }

    /// Those of `digests` that the server does not have.
    pub(crate) async fn find_missing(&self, digests: Vec<Digest>) -> Result<Vec<Digest>, Failure> {
        let request = Bytes::from(self.find_missing_request(digests).encode_to_vec());
        let reply: reapi::FindMissingBlobsResponse =
            decode(self.find_missing_encoded(&request).await?)?;
        Ok(reply.missing_blob_digests)
    }

    /// Uploads the blobs that the server is missing, in batches where they fit.
    pub(crate) async fn upload(&self, blobs: &[Blob]) -> Result<(), Failure> {
        if !self.has_storage {
            return Ok(());
        }
        let mut missing = HashSet::new();
        for chunk in blobs.chunks(FIND_MISSING_DIGESTS) {
            let digests = chunk.iter().map(|blob| blob.digest.clone()).collect();
            missing.extend(self.find_missing(digests).await?.into_iter().map(|d| d.hash));
        }
        // `remove` is true once for each hash, so a repeated blob is uploaded once.
        let to_upload: Vec<&Blob> =
            blobs.iter().filter(|blob| missing.remove(&blob.digest.hash)).collect();
        let (small, large): (Vec<&Blob>, Vec<&Blob>) = to_upload
            .into_iter()
            .partition(|blob| blob.len() + BATCH_ENTRY_BYTES <= self.features.batch_bytes);
        for batch in self.batches(&small) {
            self.batch_update(batch).await?;
        }
        for blob in large {
            self.write(blob).await?;
        }
        Ok(())
    }

    /// Splits `blobs` into batches within the server's limit.
    pub(crate) fn batches<'a>(&self, blobs: &'a [&'a Blob]) -> Vec<&'a [&'a Blob]> {
        let mut batches = Vec::new();
        let mut rest = blobs;
        while !rest.is_empty() {
            let mut bytes = 0;
            let fitting = rest.iter().take_while(|blob| {
                bytes += blob.len() + BATCH_ENTRY_BYTES;
                bytes <= self.features.batch_bytes
            });
            let (batch, others) = rest.split_at(fitting.count().max(1));
            batches.push(batch);
            rest = others;
        }
        batches
    }

    /// BatchUpdateBlobs; every blob must be acknowledged.
    pub(crate) async fn batch_update(&self, blobs: &[&Blob]) -> Result<(), Failure> {
        let requests = blobs.iter().map(|blob| batch_update_blobs_request::Request {
            digest: Some(blob.digest.clone()),
            data: blob.to_vec(),
            compressor: compressor::Value::Identity.into(),
        });
        let request = reapi::BatchUpdateBlobsRequest {
            instance_name: self.request_settings.instance.clone(),
            requests: requests.collect(),
            digest_function: self.request_settings.function.proto_value(),
        };
        let reply: reapi::BatchUpdateBlobsResponse =
            self.client.unary(BATCH_UPDATE, &request).await?;
        for response in &reply.responses {
            Failure::check(response.status.as_ref())?;
        }
        let acknowledged: HashSet<&str> = reply
            .responses
            .iter()
            .filter_map(|response| Some(response.digest.as_ref()?.hash.as_str()))
            .collect();
        match blobs.iter().find(|blob| !acknowledged.contains(blob.digest.hash.as_str())) {
            None => Ok(()),
            Some(blob) => Err(Failure::bad_response(format!(
                "blob {} was not acknowledged",
                blob.digest.hash
            ))),
        }
    }

    /// Writes a blob by ByteStream.
    pub(crate) async fn write(&self, blob: &Blob) -> Result<(), Failure> {
        self.write_parts("blobs", &blob.digest, &blob.parts).await
    }

    /// Writes `parts` with ByteStream. `kind` is `blobs` or `compressed-blobs/zstd`.
    pub(crate) async fn write_parts(
        &self,
        kind: &str,
        digest: &Digest,
        parts: &[Bytes],
    ) -> Result<(), Failure> {
        let upload = uuid::Uuid::new_v4();
        let resource = self.resource(&format!("uploads/{upload}/{kind}"), digest);
        let body = RequestBody::write(resource, parts, self.request_settings.message_bytes)?;
        let sent: i64 = parts.iter().map(|part| part.len() as i64).sum();
        let reply: WriteResponse =
            decode(self.client.call(WRITE, body).await?.only_message().await?)?;
        // For a blob that is there already servers may answer early: with the whole size, or -1
        // when compressed.
        let identity = kind == "blobs";
        if reply.committed_size == sent || (!identity && reply.committed_size == -1) {
            return Ok(());
        }
        Err(Failure::bad_response(format!("{} of {sent} bytes committed", reply.committed_size)))
    }

    /// Starts a ByteStream read. `kind` is `blobs` or `compressed-blobs/zstd`.
    pub(crate) async fn read(&self, kind: &str, digest: &Digest) -> Result<ResponseBody, Failure> {
        let request = ReadRequest {
            resource_name: self.resource(kind, digest),
            read_offset: 0,
            read_limit: 0,
        };
        self.client.call(READ, RequestBody::message(&request)?).await
    }

    /// A resource name (see the service ByteStream in the Remote Execution API's proto file).
    fn resource(&self, middle: &str, digest: &Digest) -> String {
        let RequestSettings { instance, function, .. } = &self.request_settings;
        let slash = if instance.is_empty() { "" } else { "/" };
        let segment = function.resource_segment();
        format!("{instance}{slash}{middle}/{segment}{}/{}", digest.hash, digest.size_bytes)
    }
}

fn features(capabilities: &reapi::ServerCapabilities) -> Features {
    let cache = capabilities.cache_capabilities.clone().unwrap_or_default();
    let zstd = i32::from(compressor::Value::Zstd);
    Features {
        batch_bytes: match usize::try_from(cache.max_batch_total_size_bytes) {
            Ok(limit) if limit > 0 => limit.min(MAX_BATCH_BYTES),
            _ => MAX_BATCH_BYTES,
        },
        execution: capabilities
            .execution_capabilities
            .as_ref()
            .is_some_and(|execution| execution.exec_enabled),
        zstd: cache.supported_compressors.contains(&zstd),
        update_results: cache
            .action_cache_update_capabilities
            .is_some_and(|update| update.update_enabled),
        through: false,
    }
}
