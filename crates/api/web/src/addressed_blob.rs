//! Parses the digest and the instance name in the URL of an action, a directory or a file, and
//! reads blobs of that instance.

use bbb_digest::{Digest, Function};
use bbb_rows::Timestamp;
use bbb_store::{ReadOptions, Stores};
use futures::TryStreamExt;

use crate::error::{Error, Result};
use crate::request::PageRequest;
use crate::secrets::{Secrets, TestRun};

/// The `{function}/{hash}/{size}` of a route, and the parameter `instance`.
pub(crate) struct AddressedBlob {
    pub(crate) instance: String,
    pub(crate) digest: Digest,
    pub(crate) stores: Stores,
}

impl AddressedBlob {
    pub(crate) fn of(request: &PageRequest) -> Result<Self> {
        let refuse =
            |cause| Error::bad_request(format!("The address has no valid digest: {cause}."));
        let [function, hash, size] =
            ["function", "hash", "size"].map(|name| request.param(name).to_ascii_lowercase());
        let function = Function::from_name(&function)
            .ok_or_else(|| refuse(format!("{function} is not a digest function such as sha256")))?;
        let size = size.parse().map_err(|_| refuse(format!("{size} is not a size in bytes")))?;
        let digest =
            Digest::parse(function, &hash, size).map_err(|error| refuse(error.to_string()))?;
        let instance = request.url.get("instance").unwrap_or_default();
        Ok(Self { instance: instance.to_owned(), digest, stores: request.stores(instance)? })
    }

    /// What to mask in a file: also the secrets of the action or the test that its link names.
    pub(crate) async fn secrets(&self, request: &PageRequest) -> Result<Secrets> {
        let mut secrets = Secrets::of(&request.site);
        if let Some(text) = request.url.get("action") {
            let action = bbb_action_diff::parse_digest(self.digest.function().name(), text)
                .ok_or_else(|| Error::bad_request(format!("action={text} is not a hash/size.")))?;
            secrets = secrets.with_action_secrets(&*self.stores.cas, action).await;
        }
        if let Some(label) = request.url.get("test") {
            let build = request.url.get("build").unwrap_or_default();
            let end = request.parsed("at")?.map_or_else(Timestamp::now, Timestamp);
            secrets = secrets.with_test(request, &TestRun::ended(label, build, end)).await;
        }
        Ok(secrets)
    }

    /// At most `limit` bytes of a blob of the same instance.
    pub(crate) async fn read(
        &self,
        digest: Digest,
        offset: u64,
        limit: u64,
    ) -> bbb_store::Result<Vec<u8>> {
        let blob = self.stores.cas.get(digest, ReadOptions::part(offset, Some(limit))).await?;
        blob.into_stream().map_ok(Vec::from).try_concat().await
    }
}

/// `hash/size`, as in rows and in Bazel's messages.
pub(crate) fn digest_text(digest: &Digest) -> String {
    format!("{}/{}", digest.hex(), digest.size_bytes())
}
