//! Selects the OS-specific file system calls of staging: `linux`, or the `portable` fallbacks for
//! macOS. Both modules have the same items.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(any(test, not(target_os = "linux")))]
#[cfg_attr(
    target_os = "linux",
    expect(dead_code, unreachable_pub, reason = "on Linux, only its tests use it")
)]
mod portable;

#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(not(target_os = "linux"))]
pub use portable::*;
