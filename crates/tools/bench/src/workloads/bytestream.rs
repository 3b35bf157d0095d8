//! The workloads for ByteStream writes and reads, plain and compressed.

use std::sync::Arc;

use bbb_dyn_async::dyn_async;

use super::spec::{Requirement, WorkloadSpec};
use crate::args::{Args, Size};
use crate::driver::{MeasurementLimits, Preparation, PreparedWorkload, Workload};
use crate::failure::Failure;
use crate::payload::{
    Blob, BlobSource, BlobTemplate, Compressibility, FrameCompressor, TAIL_BYTES,
};
use crate::target::Target;
use crate::wire::DataScanner;

const IDENTITY: &str = "blobs";
const ZSTD: &str = "compressed-blobs/zstd";
/// Size of the half-compressible blobs, and the least size of those with text.
const ZSTD_BYTES: usize = 1 << 20;
/// One in this many compressed reads is verified. Uncompressed reads always are.
const DECOMPRESS_EVERY: u64 = 16;
/// Reads cycle through a set of blobs bounded by this total size and count.
const WORKING_SET_BYTES: usize = 64 << 20;
const WORKING_SET_BLOBS: usize = 256;

pub(super) fn specs(args: &Args, source: &Arc<BlobSource>) -> Vec<WorkloadSpec> {
    let transfer =
        |bytes, encoding, data| Transfer { source: Arc::clone(source), bytes, encoding, data };
    let write = |name: String, about: String, transfer: Transfer| {
        let calls = (args.write_bytes.0 / transfer.bytes).clamp(1, 1_000_000) as u64;
        transfer.spec(name, about, Write).calls(calls)
    };
    let mut specs = Vec::new();
    for &size in &args.sizes {
        let bytes = size.0.max(TAIL_BYTES);
        let random = transfer(bytes, Encoding::Identity, Compressibility::Random);
        let about = format!("ByteStream write of {size}, new bytes");
        specs.push(write(format!("write-{size}"), about, random.clone()));
        let about = format!("ByteStream read of {size}");
        specs.push(random.spec(format!("read-{size}"), about, Read));
        if bytes >= ZSTD_BYTES {
            let text = transfer(bytes, Encoding::Zstd, Compressibility::Text);
            let about = format!("ByteStream read of {size} of text as zstd, read before");
            specs.push(text.spec(format!("read-zstd-text-{size}"), about, Read));
        }
    }
    let size = Size(ZSTD_BYTES);
    let half = transfer(ZSTD_BYTES, Encoding::Zstd, Compressibility::Half);
    let about = format!("ByteStream write of {size} as zstd, half of it compressible");
    specs.push(write(format!("write-zstd-{size}"), about, half.clone()));
    let about = format!("ByteStream read of the same {size} as zstd");
    specs.push(half.spec(format!("read-zstd-{size}"), about, Read));
    specs
}

/// Default concurrency: high for small blobs, 1 for large ones.
pub(super) fn default_concurrency(bytes: usize) -> &'static [u16] {
    match bytes {
        0..=0xffff => &[64],
        0x1_0000..=0xff_ffff => &[8],
        _ => &[1],
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Encoding {
    Identity,
    Zstd,
}

#[derive(Clone)]
struct Transfer {
    source: Arc<BlobSource>,
    bytes: usize,
    encoding: Encoding,
    data: Compressibility,
}

impl Transfer {
    /// `direction` is [`Read`] or [`Write`].
    fn spec<W: Workload + 'static>(
        self,
        name: String,
        about: String,
        direction: fn(Self) -> W,
    ) -> WorkloadSpec {
        let needs = match self.encoding {
            Encoding::Identity => Requirement::GrpcOnly,
            Encoding::Zstd => Requirement::Zstd,
        };
        let concurrency = default_concurrency(self.bytes);
        WorkloadSpec::new(name, about, direction(self))
            .needs(needs)
            .default_concurrency(concurrency)
    }

    fn template(&self) -> BlobTemplate {
        self.source.template(self.data, self.bytes)
    }
}

struct Write(Transfer);

struct WriteCalls {
    /// Generates unique blobs of one size.
    template: BlobTemplate,
    /// Set when blobs go compressed.
    frames: Option<FrameCompressor>,
}

#[dyn_async]
impl Workload for Write {
    async fn prepare(&self, _: &Target, _: &MeasurementLimits) -> Preparation {
        let template = self.0.template();
        let frames = (self.0.encoding == Encoding::Zstd).then(|| template.frames()).transpose()?;
        Ok(Arc::new(WriteCalls { template, frames }))
    }
}

#[dyn_async]
impl PreparedWorkload for WriteCalls {
    async fn call(&self, target: &Target, _: u64) -> Result<u64, Failure> {
        let blob = self.template.blob();
        match &self.frames {
            None => target.write(&blob).await?,
            Some(frames) => {
                target.write_parts(ZSTD, &blob.digest, &frames.compress(&blob)).await?;
            }
        }
        Ok(blob.len() as u64)
    }
}

struct Read(Transfer);

struct ReadCalls {
    blobs: Vec<Blob>,
    encoding: Encoding,
}

#[dyn_async]
impl Workload for Read {
    async fn prepare(&self, target: &Target, _: &MeasurementLimits) -> Preparation {
        let template = self.0.template();
        let count = (WORKING_SET_BYTES / self.0.bytes).clamp(1, WORKING_SET_BLOBS);
        let blobs: Vec<Blob> = (0..count).map(|_| template.blob()).collect();
        target.upload(&blobs).await?;
        if self.0.data == Compressibility::Text {
            // Compressing text is so slow that a short run would measure little but first reads.
            for blob in &blobs {
                read_zstd(target, blob, false).await?;
            }
        }
        Ok(Arc::new(ReadCalls { blobs, encoding: self.0.encoding }))
    }
}

#[dyn_async]
impl PreparedWorkload for ReadCalls {
    async fn call(&self, target: &Target, index: u64) -> Result<u64, Failure> {
        let blob = &self.blobs[index as usize % self.blobs.len()];
        match self.encoding {
            Encoding::Identity => read_identity(target, blob).await?,
            Encoding::Zstd => {
                read_zstd(target, blob, index.is_multiple_of(DECOMPRESS_EVERY)).await?;
            }
        }
        Ok(blob.len() as u64)
    }
}

/// Reads a blob and compares every byte with what was written.
pub(super) async fn read_identity(target: &Target, blob: &Blob) -> Result<(), Failure> {
    let mut offset = 0;
    scan(target, IDENTITY, blob, |data| {
        // The minimal server of `--ceiling` stores nothing and returns zeros.
        if target.has_storage {
            blob.expect_at(offset, data)?;
        }
        offset += data.len();
        Ok(())
    })
    .await?;
    if offset == blob.len() {
        return Ok(());
    }
    Err(Failure::bad_response(format!("{offset} of {} bytes", blob.len())))
}

/// Reads a blob as zstd; if `decompress`, compares its bytes with what was written.
async fn read_zstd(target: &Target, blob: &Blob, decompress: bool) -> Result<(), Failure> {
    let mut size = 0;
    let mut compressed = Vec::new();
    scan(target, ZSTD, blob, |data| {
        size += data.len();
        if decompress {
            compressed.extend_from_slice(data);
        }
        Ok(())
    })
    .await?;
    if decompress {
        let bytes = zstd::decode_all(compressed.as_slice())
            .map_err(|error| Failure::bad_response(format!("zstd: {error}")))?;
        if bytes.len() != blob.len() {
            return Err(Failure::bad_response(format!("{} of {} bytes", bytes.len(), blob.len())));
        }
        return blob.expect_at(0, &bytes);
    }
    if size > 0 { Ok(()) } else { Err(Failure::bad_response("nothing")) }
}

/// Reads `blob` and passes the data of each message to `sink`. `kind` is `IDENTITY` or `ZSTD`.
async fn scan(
    target: &Target,
    kind: &str,
    blob: &Blob,
    mut sink: impl FnMut(&[u8]) -> Result<(), Failure> + Send,
) -> Result<(), Failure> {
    let mut reply = target.read(kind, &blob.digest).await?;
    let mut scanner = DataScanner::default();
    while let Some(piece) = reply.piece().await? {
        scanner.push(&piece, &mut sink)?;
    }
    if scanner.is_whole() { Ok(()) } else { Err(Failure::bad_response("ended within a message")) }
}
