//! The batch calls of [`RemoteCas`]: `FindMissingBlobs`, `BatchReadBlobs` and `BatchUpdateBlobs`.
//! All digests of one call must have the same digest function. Also asks for the node's size limit.

use std::collections::HashMap;

use bbb_digest::Digest;
use bbb_reapi::{
    ToProto as _, function_code,
    proto::{
        reapi::{
            BatchReadBlobsRequest, BatchUpdateBlobsRequest, FindMissingBlobsRequest,
            GetCapabilitiesRequest, batch_update_blobs_request,
            capabilities_client::CapabilitiesClient,
            content_addressable_storage_client::ContentAddressableStorageClient,
        },
        rpc,
    },
};
use bytes::Bytes;
use tonic::{Code, Status, transport::Channel};

use super::RemoteCas;

const DIGESTS_PER_LOOKUP: usize = 10_000;

impl RemoteCas {
    /// The digests that the node lacks. A long list is split into several calls.
    ///
    /// # Errors
    /// If the node refuses or does not answer.
    pub async fn missing(&self, digests: &[Digest]) -> anyhow::Result<Vec<Digest>> {
        let mut missing = Vec::new();
        for digests in digests.chunks(DIGESTS_PER_LOOKUP) {
            let function = digests[0].function();
            let attempt = |_| async move {
                let request = self.connection.request(FindMissingBlobsRequest {
                    instance_name: self.instance.to_string(),
                    blob_digests: digests.iter().map(Digest::to_proto).collect(),
                    digest_function: function_code(function) as i32,
                });
                self.response_message(self.client().find_missing_blobs(request).await)
            };
            for wire in self.connection.retrying_hedged(attempt).await?.missing_blob_digests {
                missing.push(bbb_reapi::digest(function, &wire)?);
            }
        }
        Ok(missing)
    }

    /// The content of each blob, not verified; `None` if it is missing.
    ///
    /// # Errors
    /// If the node refuses any, or does not answer.
    pub async fn read_batch(&self, digests: &[Digest]) -> anyhow::Result<Vec<Option<Bytes>>> {
        let Some(function) = digests.first().map(Digest::function) else { return Ok(Vec::new()) };
        let attempt = |_| async move {
            let request = self.connection.request(BatchReadBlobsRequest {
                instance_name: self.instance.to_string(),
                digests: digests.iter().map(Digest::to_proto).collect(),
                digest_function: function_code(function) as i32,
                ..Default::default()
            });
            let mut received = HashMap::new();
            for blob in
                self.response_message(self.client().batch_read_blobs(request).await)?.responses
            {
                let exists = blob.status.as_ref().is_none_or(|it| it.code != Code::NotFound as i32);
                self.check(blob.status.filter(|_| exists))?;
                let digest = bbb_reapi::digest(function, &blob.digest.unwrap_or_default())?;
                received.insert(digest, exists.then(|| Bytes::from(blob.data)));
            }
            Ok(received)
        };
        let received = self.connection.retrying_hedged(attempt).await?;
        let content = |digest| {
            received
                .get(digest)
                .cloned()
                .ok_or_else(|| anyhow::anyhow!("the node sent no blob {digest}"))
        };
        digests.iter().map(content).collect()
    }

    /// Stores blobs that fit into one message.
    ///
    /// # Errors
    /// If the node refuses any, or does not answer.
    pub async fn write_batch(&self, blobs: &[(Digest, Bytes)]) -> anyhow::Result<()> {
        let Some((first, _)) = blobs.first() else { return Ok(()) };
        let blob = |(digest, data): &(Digest, Bytes)| batch_update_blobs_request::Request {
            digest: Some(digest.to_proto()),
            data: data.to_vec(),
            compressor: 0,
        };
        let attempt = |_| async move {
            let request = self.connection.request(BatchUpdateBlobsRequest {
                instance_name: self.instance.to_string(),
                requests: blobs.iter().map(blob).collect(),
                digest_function: function_code(first.function()) as i32,
            });
            let answer = self.response_message(self.client().batch_update_blobs(request).await)?;
            answer.responses.into_iter().try_for_each(|blob| self.check(blob.status))
        };
        self.connection.retrying_hedged(attempt).await
    }

    /// The size of the largest blob that the node stores, if it names one.
    pub(crate) async fn max_blob_bytes(&self) -> anyhow::Result<Option<u64>> {
        let attempt = |_| async move {
            let request = GetCapabilitiesRequest { instance_name: self.instance.to_string() };
            let mut client = CapabilitiesClient::new(self.connection.channel.clone());
            self.response_message(client.get_capabilities(self.connection.request(request)).await)
        };
        let cache = self.connection.retrying_hedged(attempt).await?.cache_capabilities;
        let limit = cache.unwrap_or_default().max_cas_blob_size_bytes;
        Ok(u64::try_from(limit).ok().filter(|limit| *limit > 0))
    }

    pub(super) fn response_message<T>(
        &self,
        response: Result<tonic::Response<T>, Status>,
    ) -> anyhow::Result<T> {
        response.map(tonic::Response::into_inner).map_err(|status| self.connection.error(status))
    }

    /// Fails the whole call for the status of one blob, so that a retry can help that blob.
    fn check(&self, status: Option<rpc::Status>) -> anyhow::Result<()> {
        let Some(status) = status.filter(|status| status.code != 0) else { return Ok(()) };
        Err(self.connection.error(Status::new(status.code.into(), status.message)))
    }

    fn client(&self) -> ContentAddressableStorageClient<Channel> {
        ContentAddressableStorageClient::new(self.connection.channel.clone())
    }
}
