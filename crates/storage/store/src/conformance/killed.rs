//! Support for crash tests: kills a child process while it is storing blobs.

use std::{
    io::{BufRead as _, BufReader},
    path::Path,
    process::{Command, Stdio},
};

use bbb_digest::{Digest, Function};

/// Runs the ignored test `child` in a child process, with the environment `variable` set to `dir`,
/// and kills it after `count` lines of "stored HASH SIZE". Returns all digests printed, which may
/// be more than `count`.
pub fn after(count: usize, child: &str, variable: &str, dir: &Path) -> Vec<Digest> {
    let mut process = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", child, "--ignored", "--nocapture"])
        .env(variable, dir)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(process.stdout.take().unwrap()).lines();
    let mut acknowledged = Vec::new();
    for line in lines.map_while(Result::ok) {
        // The test harness may print a prefix on the same line.
        let Some((_, stored)) = line.split_once("stored ") else { continue };
        let (hex, size) = stored.split_once(' ').unwrap();
        acknowledged.push(Digest::parse(Function::Sha256, hex, size.parse().unwrap()).unwrap());
        if acknowledged.len() == count {
            // Send SIGKILL, then keep draining the pipe.
            process.kill().unwrap();
        }
    }
    process.wait().unwrap();
    acknowledged
}
