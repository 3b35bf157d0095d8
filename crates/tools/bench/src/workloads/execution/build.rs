//! The workload that imitates a build's cache miss: FindMissingBlobs, upload, execute, download.

use std::sync::Arc;

use bbb_dyn_async::dyn_async;
use bbb_reapi::proto::reapi::{Directory, FileNode};

use super::action::{ActionFactory, execute};
use crate::driver::{MeasurementLimits, Preparation, PreparedWorkload, Workload};
use crate::failure::Failure;
use crate::payload::{Blob, BlobTemplate, Compressibility};
use crate::target::Target;
use crate::workloads::bytestream::read_identity;

/// Size of a source file, and so of the output, which is a copy of it.
const SOURCE_BYTES: usize = 8 << 10;
/// Inputs that are already uploaded, like headers and tools.
const HEADERS: usize = 20;
/// 20 ms of work, then the output.
const SCRIPT: &str = "sleep 0.02; cat source > output";

/// Each call is one step of a build.
pub(super) struct Build(pub(super) ActionFactory);

struct BuildCalls {
    factory: ActionFactory,
    source_template: BlobTemplate,
    command: Blob,
    headers: Vec<Blob>,
}

#[dyn_async]
impl Workload for Build {
    async fn prepare(&self, target: &Target, _: &MeasurementLimits) -> Preparation {
        let Self(factory) = self;
        let script = format!("export PATH=/usr/bin:/bin; {SCRIPT}");
        let command = factory.command(&["/bin/sh", "-c", &script], &["output"]);
        let headers: Vec<Blob> = (0..HEADERS).map(|_| factory.source.unique_blob()).collect();
        target.upload(&headers).await?;
        target.upload(std::slice::from_ref(&command)).await?;
        let source_template = factory.source.template(Compressibility::Half, SOURCE_BYTES);
        Ok(Arc::new(BuildCalls { factory: factory.clone(), source_template, command, headers }))
    }
}

#[dyn_async]
impl PreparedWorkload for BuildCalls {
    async fn call(&self, target: &Target, _: u64) -> Result<u64, Failure> {
        let source = self.source_template.blob();
        let node = |name: String, blob: &Blob| FileNode {
            name,
            digest: Some(blob.digest.clone()),
            ..FileNode::default()
        };
        let mut files: Vec<FileNode> = self
            .headers
            .iter()
            .enumerate()
            .map(|(index, blob)| node(format!("header-{index:02}"), blob))
            .collect();
        files.push(node("source".to_owned(), &source));
        let root = self.factory.blob(&Directory { files, ..Directory::default() });
        let action = self.factory.action(&self.command, &root.digest);

        let new = [&source, &root, &action];
        let present = self.headers.iter().chain([&self.command]);
        let digests = new.into_iter().chain(present).map(|blob| blob.digest.clone()).collect();
        let missing = target.find_missing(digests).await?;
        if missing.len() != new.len() {
            return Err(Failure::bad_response(format!("{} blobs missing, not 3", missing.len())));
        }
        for blob in new {
            target.write(blob).await?;
        }
        let response = execute(target, &action.digest).await?;
        let output = response
            .result
            .and_then(|result| result.output_files.into_iter().next())
            .ok_or_else(|| Failure::bad_response("no output"))?;
        if output.digest.as_ref() != Some(&source.digest) {
            return Err(Failure::bad_response("the output is not a copy of the source"));
        }
        read_identity(target, &source).await?;
        let transferred: usize = new.iter().map(|blob| blob.len()).sum::<usize>() + SOURCE_BYTES;
        Ok(transferred as u64)
    }
}
