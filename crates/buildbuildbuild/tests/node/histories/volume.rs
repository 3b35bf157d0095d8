//! A real ext4 file system on a block device that fails on demand.
//!
//! The device is a partition of a loop device. Shrinking the partition makes the kernel fail all
//! I/O beyond its new end, and growing it brings the old content back. The image is a sparse file
//! on its own tmpfs, which can run full.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command},
    thread,
    time::Duration,
};

use rustix::fs::{Advice, FallocateFlags, IFlags};

const SIZE_KIB: u64 = 64 << 10;

/// The journal, bitmaps and inode tables end before this offset.
const METADATA_KIB: u64 = 5200;

/// A fault that lasts until [`Volume::heal`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// Reads and write-out fail beyond so many KiB of the data area.
    BadBlocks(u64),
    /// The pool below a thin volume is full: write-out to unused blocks fails, and they read back
    /// as zeros.
    PoolFull,
    /// Another program takes all free space.
    Full,
    /// Creating, renaming and removing files fails in every second folder.
    LockedFolders,
    /// Every write blocks for a moment.
    Slow,
    /// The journal aborts and the file system refuses writes. Lasts until [`Volume::remount`].
    ReadOnly,
    /// An empty folder takes the place of the file system, as with a share that is not mounted.
    Unmounted,
}

pub(super) struct Volume {
    pub(super) dir: PathBuf,
    device: String,
    /// The kernel detaches the loop device when this is closed and the mount is gone, even after
    /// `kill -9`.
    _open: File,
    thaw: Option<Child>,
    locked: Vec<File>,
    is_hidden: bool,
}

impl Volume {
    pub(super) fn new(dir: PathBuf) -> Self {
        fs::create_dir(&dir).unwrap();
        let pool = dir.with_extension("pool");
        shell(&format!("mkdir '{0}'; mount -t tmpfs none '{0}'", pool.display()));
        let image = pool.join("image");
        File::create(&image).unwrap().set_len((SIZE_KIB + 1024) << 10).unwrap();
        let device = shell(&format!("losetup --find --partscan --show '{}'", image.display()));
        let open = File::open(&device).unwrap();
        shell(&format!(
            "losetup --detach {device}; addpart {device} 1 2048 {}
             mkfs.ext4 -q -b 4096 -N 4096 -m 0 -e continue -E packed_meta_blocks=1,lazy_itable_init=0 {device}p1",
 2 * SIZE_KIB));
        // Backs the gap before the partition, the metadata and the first folders.
        shell(&format!("fallocate --length {}KiB '{}'", METADATA_KIB + 2048, image.display()));
        mount(&device, &dir);
        Self { dir, device, _open: open, thaw: None, locked: Vec::new(), is_hidden: false }
    }

    /// Replaces the current fault.
    pub(super) fn inject(&mut self, fault: Fault) {
        self.heal();
        let dir = self.dir.display();
        // Most of these can fail on a file system that an earlier fault has made read-only.
        match fault {
            Fault::BadBlocks(kib) => self.resize(METADATA_KIB + kib),
            Fault::PoolFull => self.resize_pool("$(du -k image | cut -f1)k"),
            Fault::Full => {
                if let Ok(file) = File::create(self.dir.join("filler")) {
                    let _ = rustix::fs::fallocate(file, FallocateFlags::empty(), 0, SIZE_KIB << 10);
                }
            }
            Fault::LockedFolders => {
                let folders = walk(&self.dir).into_iter().filter(|path| path.is_dir());
                self.locked = folders.step_by(2).flat_map(File::open).collect();
                self.locked.iter().for_each(|folder| set_immutable(folder, true));
            }
            Fault::Slow => {
                let script = format!("fsfreeze -f '{dir}' && sleep 0.2 && fsfreeze -u '{dir}'");
                self.thaw = Some(Command::new("sh").args(["-c", &script]).spawn().unwrap());
            }
            Fault::ReadOnly => drop(shell(&format!("mount -o remount,abort '{dir}' || true"))),
            Fault::Unmounted => {
                shell(&format!("mount -t tmpfs none '{dir}'"));
                self.is_hidden = true;
            }
        }
    }

    pub(super) fn heal(&mut self) {
        self.end_freeze();
        if std::mem::take(&mut self.is_hidden) {
            shell(&format!("umount --lazy '{}'", self.dir.display()));
        }
        self.restore_device();
        self.locked.drain(..).for_each(|folder| set_immutable(&folder, false));
        let _ = fs::remove_file(self.dir.join("filler"));
    }

    /// Writes dirty pages out and drops the page cache, as the kernel does when memory is short.
    pub(super) fn drop_page_cache(&self) {
        let _ = File::open(&self.dir).map(rustix::fs::syncfs);
        for file in walk(&self.dir).into_iter().filter(|path| path.is_file()).flat_map(File::open) {
            let _ = rustix::fs::fadvise(file, 0, None, Advice::DontNeed);
        }
    }

    /// From now on nothing reaches the device. With `commit`, the journal commits first, so that
    /// the names of recent files survive without their content.
    pub(super) fn cut_power(&mut self, commit: bool) {
        self.end_freeze();
        if commit {
            let _ = File::create(self.dir.join("commit")).and_then(|file| file.sync_all());
        }
        // The partition shrinks to 1 KiB, so all further I/O fails.
        self.resize(1);
    }

    /// Unmounts, repairs and mounts the file system. No node may be running on it.
    pub(super) fn remount(&mut self) {
        self.end_freeze();
        self.locked.clear();
        // The node's child processes end a moment after it.
        let is_unmounted = (0..3000).any(|_| {
            thread::sleep(Duration::from_millis(10));
            Command::new("umount").arg(&self.dir).output().unwrap().status.success()
        });
        assert!(is_unmounted, "{} stays busy", self.dir.display());
        self.restore_device();
        let Self { device, dir, .. } = &self;
        // Exit codes below 4 mean that all errors were repaired.
        shell(&format!("e2fsck -fy {device}p1 || [ $? -lt 4 ]"));
        mount(device, dir);
        for folder in walk(dir).into_iter().filter(|path| path.is_dir()).flat_map(File::open) {
            set_immutable(&folder, false);
        }
        self.heal();
    }

    fn restore_device(&self) {
        self.resize_pool("1g");
        self.resize(SIZE_KIB);
    }

    /// Shrinking has no effect if the image grows at the same moment.
    fn resize_pool(&self, size: &str) {
        let pool = self.dir.with_extension("pool");
        shell(&format!("cd '{0}'; mount -o remount,size={size} '{0}' || true", pool.display()));
    }

    fn resize(&self, kib: u64) {
        // The size is given in sectors of 512 bytes.
        shell(&format!("resizepart {} 1 {}", self.device, 2 * kib));
    }

    fn end_freeze(&mut self) {
        if let Some(mut thaw) = self.thaw.take() {
            let _ = thaw.wait();
        }
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        self.end_freeze();
    }
}

/// Every path below `dir` that can be listed, sorted.
pub(super) fn walk(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().map_while(Result::ok);
    let mut paths = Vec::new();
    for entry in entries {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            paths.extend(walk(&entry.path()));
        }
        paths.push(entry.path());
    }
    paths.sort();
    paths
}

/// Runs a script that must succeed, and returns its output.
pub(super) fn shell(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// Mounts without per-CPU preallocation, so that files lie one after the other from the start of
/// the data area.
fn mount(device: &str, dir: &Path) {
    shell(&format!("mount {device}p1 '{}'", dir.display()));
    let name = device.trim_start_matches("/dev/");
    fs::write(format!("/sys/fs/ext4/{name}p1/mb_group_prealloc"), "0").unwrap();
}

fn set_immutable(folder: &File, is_immutable: bool) {
    if let Ok(mut flags) = rustix::fs::ioctl_getflags(folder) {
        flags.set(IFlags::IMMUTABLE, is_immutable);
        let _ = rustix::fs::ioctl_setflags(folder, flags);
    }
}
