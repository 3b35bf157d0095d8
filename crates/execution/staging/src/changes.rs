//! Finds the inputs that a command has changed in a plain folder. All functions block.
//!
//! Writing, linking or renaming an entry, or changing any of its attributes, sets its ctime to the
//! current time, and no command can set that back. So an entry is intact if its ctime is from
//! before the command, and its directory is still the same one. The sandbox refuses the ioctls that
//! swap the blocks of two files, which set no time.

use std::{
    io,
    os::fd::BorrowedFd,
    path::Path,
    sync::atomic::Ordering::Relaxed,
    thread,
    time::{Duration, Instant, SystemTime},
};

use rustix::fs::{AtFlags, Mode, Stat, Timespec, Timestamps};

use crate::{
    node::StagedDirectory,
    tree_writer::{DIRECTORY_MODE, TreeWriter, mode},
};

/// The clock of ctimes ticks every 1 to 10 ms. Where it takes longer, the entries of its last tick
/// count as changed.
const MAX_TICK: Duration = Duration::from_millis(12);
const TICK_POLL: Duration = Duration::from_micros(500);

/// Seconds and nanoseconds.
type Ctime = (i64, i64);

/// The moment between staging and the command.
#[derive(Clone, Copy)]
pub(crate) struct Handover {
    /// No later change can have an earlier ctime.
    ctime: Ctime,
    clock: SystemTime,
    instant: Instant,
}

impl Handover {
    /// Waits until the file system's clock has passed all that was staged in `folder`.
    pub(crate) fn now(folder: BorrowedFd<'_>) -> io::Result<Self> {
        // These two are read in the opposite order later, so a delay never looks like a step back.
        let clock = SystemTime::now();
        let instant = Instant::now();
        let own_mode = Mode::from_raw_mode(rustix::fs::fstat(folder)?.st_mode);
        let touch = || {
            rustix::fs::fchmod(folder, own_mode)?;
            rustix::fs::fstat(folder).map(|stat| ctime(&stat))
        };
        let staged = touch()?;
        loop {
            let ctime = touch()?;
            if ctime > staged || instant.elapsed() > MAX_TICK {
                return Ok(Self { ctime, clock, instant });
            }
            thread::sleep(TICK_POLL);
        }
    }

    /// Marks all of `root` that is not intact in `folder`, and resets the access times of the rest.
    /// Calls `watch` with each directory and its path before it looks at the entries.
    pub(crate) fn mark_changes(
        self,
        folder: &Path,
        root: &StagedDirectory,
        watch: impl Fn(&StagedDirectory, &str),
    ) -> io::Result<()> {
        let elapsed = self.instant.elapsed();
        if !self.clock.elapsed().is_ok_and(|by_clock| by_clock >= elapsed) {
            return Err(io::Error::other("the clock was set back"));
        }
        let folder = &mut TreeWriter::open(folder)?;
        let directories: Vec<_> = root.walk().collect();
        for (path, node) in directories.iter().rev() {
            let checked = check_identity(folder, path, node).and_then(|()| {
                watch(node, path);
                self.check_directory(folder, path, node)
            });
            let is_intact = checked.unwrap_or_else(|_| {
                // Nothing can be moved out of it.
                node.files.iter().for_each(|file| file.is_changed.store(true, Relaxed));
                node.below.iter().for_each(|below| below.is_changed.store(true, Relaxed));
                false
            });
            if !is_intact || node.below.iter().any(|below| below.is_changed.load(Relaxed)) {
                node.is_changed.store(true, Relaxed);
            }
        }
        Ok(())
    }

    /// Marks the changed files of `node`, and returns whether all but its subdirectories is intact.
    fn check_directory(
        self,
        folder: &mut TreeWriter,
        path: &str,
        node: &StagedDirectory,
    ) -> io::Result<bool> {
        let directory = folder.directory(path)?;
        let stat = rustix::fs::fstat(directory)?;
        let mut is_intact = self.restore(directory, ".", &stat)
            && node.directory.symlinks.iter().all(|link| self.check(directory, link.name.as_str()));
        for (file, state) in node.directory.files.iter().zip(&node.files) {
            if !self.check(directory, file.name.as_str()) {
                state.is_changed.store(true, Relaxed);
                is_intact = false;
            }
        }
        Ok(is_intact)
    }

    /// Whether the entry `name` is as it was staged, or could be made so.
    fn check(self, directory: BorrowedFd<'_>, name: &str) -> bool {
        rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)
            .is_ok_and(|stat| self.restore(directory, name, &stat))
    }

    /// Undoes the only change that leaves the ctime alone: reading sets the access time.
    fn restore(self, directory: BorrowedFd<'_>, name: &str, stat: &Stat) -> bool {
        let was_read = (stat.st_atime, stat.st_atime_nsec) != (stat.st_mtime, stat.st_mtime_nsec);
        let time = Timespec { tv_sec: stat.st_mtime, tv_nsec: stat.st_mtime_nsec as _ };
        let times = Timestamps { last_access: time, last_modification: time };
        ctime(stat) < self.ctime
            && (!was_read
                || rustix::fs::utimensat(directory, name, &times, AtFlags::SYMLINK_NOFOLLOW)
                    .is_ok())
    }
}

/// Fails unless `path` is still the directory of `node`, with its mode.
fn check_identity(folder: &mut TreeWriter, path: &str, node: &StagedDirectory) -> io::Result<()> {
    let stat = rustix::fs::fstat(folder.directory(path)?)?;
    let staged_mode = mode(node.directory.properties.unix_mode.unwrap_or(DIRECTORY_MODE));
    if node.inode.get() != Some(&stat.st_ino) || Mode::from_raw_mode(stat.st_mode) != staged_mode {
        return Err(io::ErrorKind::NotFound.into());
    }
    Ok(())
}

fn ctime(stat: &Stat) -> Ctime {
    (stat.st_ctime, stat.st_ctime_nsec as _)
}
