//! The limits that `unpack` puts on an archive, against decompression bombs and deep trees.

/// Limits on the content of an archive.
#[derive(Clone, Copy, Debug)]
pub struct UnpackLimits {
    /// The number of files, links and directories, including implicit parents.
    pub entries: usize,
    /// The total unpacked size.
    pub bytes: u64,
    /// The ratio of unpacked size to archive size.
    pub ratio: u64,
    /// The unpacked size up to which `ratio` does not apply.
    pub ratio_exempt_bytes: u64,
    /// The number of components in a path.
    pub depth: usize,
    /// The length of a path.
    pub path_bytes: usize,
}

impl UnpackLimits {
    /// The default limits, with `bytes` as the total unpacked size.
    ///
    /// For scale: the Linux sources have 90,000 files and LLVM's 150,000, and xz compresses them
    /// tenfold.
    pub const fn of_bytes(bytes: u64) -> Self {
        Self {
            entries: 400_000,
            bytes,
            ratio: 200,
            ratio_exempt_bytes: 64 << 20,
            depth: 128,
            path_bytes: 4096,
        }
    }
}
