//! Writes a pack of blobs or trees and its index, as gitformat-pack(5) describes them. Nothing is
//! compressed, because a new runner waits for the pack.

use std::io::{self, Write};

use bbb_digest::Hasher;
use flate2::Crc;
use simd_adler32::Adler32;

use crate::{BlobHasher, ObjectFormat, ObjectId};

const TREE_TYPE: u8 = 2;
const BLOB_TYPE: u8 = 3;

/// The start of a zlib stream (RFC 1950), and an empty last block (RFC 1951).
const ZLIB_HEADER: [u8; 2] = [0x78, 0x01];
const LAST_BLOCK: [u8; 5] = [1, 0, 0, 0xff, 0xff];

/// In the index, this bit marks a position in the table of offsets that need 64 bits.
const LARGE_OFFSET: u32 = 1 << 31;

/// Writes a pack to `W`.
pub struct PackWriter<W> {
    format: ObjectFormat,
    output: Output<W>,
    /// Each object with its offset and its checksum.
    objects: Vec<(ObjectId, u64, u32)>,
}

/// The file that belongs beside a pack.
pub struct PackIndex {
    /// The name of both files, without `.pack` or `.idx`.
    pub name: String,
    /// The content.
    pub bytes: Vec<u8>,
}

struct Output<W> {
    file: W,
    hasher: Hasher,
    written_bytes: u64,
    /// Of the current object's bytes in the pack.
    crc: Crc,
}

/// Takes the content of one object, and writes it as the stored blocks of a zlib stream. Even an
/// encoder that does not compress costs more to reset than a small blob costs to write.
struct ObjectSink<'a, W> {
    output: &'a mut Output<W>,
    offset: u64,
    checksum: Adler32,
    /// `None` for a tree.
    hasher: Option<&'a mut BlobHasher>,
}

impl<W: Write> PackWriter<W> {
    /// Begins a pack that will have `count` different objects.
    ///
    /// # Errors
    /// If `file` fails.
    pub fn new(format: ObjectFormat, count: u32, file: W) -> io::Result<Self> {
        let mut output =
            Output { file, hasher: format.hasher(), written_bytes: 0, crc: Crc::new() };
        output.append(&[*b"PACK", 2u32.to_be_bytes(), count.to_be_bytes()].concat())?;
        Ok(Self { format, output, objects: Vec::new() })
    }

    /// Adds the blob of `size_bytes` that `fill` writes.
    ///
    /// # Errors
    /// If `fill` or the file fails.
    pub fn add(
        &mut self,
        size_bytes: u64,
        fill: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<ObjectId> {
        let mut hasher = BlobHasher::new(self.format, size_bytes);
        let mut sink = self.output.begin(BLOB_TYPE, size_bytes, Some(&mut hasher))?;
        fill(&mut sink)?;
        let (offset, crc) = sink.end()?;
        let id = hasher.finish();
        self.objects.push((id, offset, crc));
        Ok(id)
    }

    /// Adds one of the [`IndexTrees`](crate::IndexTrees).
    ///
    /// # Errors
    /// If the file fails.
    pub fn add_tree(&mut self, id: ObjectId, content: &[u8]) -> io::Result<()> {
        let mut sink = self.output.begin(TREE_TYPE, content.len() as u64, None)?;
        sink.write_all(content)?;
        let (offset, crc) = sink.end()?;
        self.objects.push((id, offset, crc));
        Ok(())
    }

    /// Ends the pack.
    ///
    /// # Errors
    /// If the file fails.
    pub fn finish(self) -> io::Result<PackIndex> {
        let Self { format, output: Output { mut file, hasher, .. }, mut objects, .. } = self;
        let checksum = ObjectId::of_digest(hasher.finish());
        file.write_all(checksum.as_bytes())?;
        file.flush()?;
        objects.sort_unstable();
        let mut index = [*b"\xfftOc", 2u32.to_be_bytes()].concat();
        let up_to = |byte| objects.partition_point(|(id, ..)| id.as_bytes()[0] <= byte) as u32;
        index.extend((0..=u8::MAX).map(up_to).flat_map(u32::to_be_bytes));
        index.extend(objects.iter().flat_map(|(id, ..)| id.as_bytes()));
        index.extend(objects.iter().flat_map(|(.., crc)| crc.to_be_bytes()));
        let mut large_offsets = Vec::new();
        for (_, offset, _) in objects {
            if offset < LARGE_OFFSET.into() {
                index.extend((offset as u32).to_be_bytes());
            } else {
                index.extend((LARGE_OFFSET | large_offsets.len() as u32).to_be_bytes());
                large_offsets.push(offset.to_be_bytes());
            }
        }
        index.extend(large_offsets.as_flattened());
        index.extend(checksum.as_bytes());
        Ok(PackIndex { name: format!("pack-{checksum}"), bytes: format.seal(index) })
    }
}

impl<W: Write> Output<W> {
    fn begin<'a>(
        &'a mut self,
        object_type: u8,
        size_bytes: u64,
        hasher: Option<&'a mut BlobHasher>,
    ) -> io::Result<ObjectSink<'a, W>> {
        let offset = self.written_bytes;
        self.crc.reset();
        self.append(&[&header(object_type, size_bytes)[..], &ZLIB_HEADER].concat())?;
        Ok(ObjectSink { output: self, offset, checksum: Adler32::new(), hasher })
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hasher.update(bytes);
        self.crc.update(bytes);
        self.written_bytes += bytes.len() as u64;
        self.file.write_all(bytes)
    }
}

impl<W: Write> ObjectSink<'_, W> {
    /// Returns the object's offset and checksum for the index.
    fn end(self) -> io::Result<(u64, u32)> {
        self.output.append(&[&LAST_BLOCK[..], &self.checksum.finish().to_be_bytes()].concat())?;
        Ok((self.offset, self.output.crc.sum()))
    }
}

impl<W: Write> Write for ObjectSink<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let block = &bytes[..bytes.len().min(u16::MAX.into())];
        let [low, high] = (block.len() as u16).to_le_bytes();
        self.output.append(&[0, low, high, !low, !high])?;
        self.output.append(block)?;
        self.checksum.write(block);
        if let Some(hasher) = &mut self.hasher {
            hasher.update(block);
        }
        Ok(block.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The type and the four lowest bits of the size, and then seven more bits in each byte. The
/// highest bit says that a byte follows.
fn header(object_type: u8, size_bytes: u64) -> Vec<u8> {
    let mut header = Vec::new();
    let (mut byte, mut rest) = (object_type << 4 | size_bytes as u8 & 0xf, size_bytes >> 4);
    while rest > 0 {
        header.push(byte | 0x80);
        byte = rest as u8 & 0x7f;
        rest >>= 7;
    }
    header.push(byte);
    header
}
