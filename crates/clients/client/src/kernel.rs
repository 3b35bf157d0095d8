//! Asks the running kernel about itself, on Linux and macOS.

use std::{fs, process::Command};

/// An id that changes at each boot. It is empty if it is unknown.
pub fn boot_id() -> String {
    let of_linux = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok();
    of_linux.or_else(|| sysctl("kern.bootsessionuuid")).unwrap_or_default()
}

/// The value of a kernel variable of macOS.
pub fn sysctl(name: &str) -> Option<String> {
    let output = Command::new("/usr/sbin/sysctl").args(["-n", name]).output().ok()?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
