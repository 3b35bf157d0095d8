//! The ways in which a part of a machine breaks.

/// How a disk, a bucket, a link or a clock is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Every use fails at once. A clock jumps back an hour.
    Fails,
    /// No use returns. A clock stands still.
    Hangs,
    /// Every use takes long, but succeeds. A clock runs at half speed.
    Slow,
}
