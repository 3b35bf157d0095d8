//! Completes an unpacked image with the files that a container runtime normally adds: mount points,
//! `localhost` in `/etc/hosts`, and the default user.

use std::{
    io::{Read as _, Write as _},
    path::Path,
};

use rustix::fs::FileType;

use super::{
    DEFAULT_MTIME, EntryError, FOLDER_MODE, FlatTree, TreeError, entry::set_attributes, root::Root,
    status,
};
use crate::accounts::Accounts;

const TEMPORARY_MODE: u32 = 0o1777;

/// The folders on which the sandbox mounts, with their modes if they must be created.
const MOUNT_POINTS: [(&str, u32); 5] = [
    ("build", FOLDER_MODE),
    ("dev", FOLDER_MODE),
    ("proc", FOLDER_MODE),
    ("sys", FOLDER_MODE),
    ("tmp", TEMPORARY_MODE),
];

const LOCALHOST: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n";

/// The largest `/etc/passwd`, `/etc/group` or `/etc/hosts`.
const MAX_ETC_FILE_BYTES: u64 = 1 << 20;

impl FlatTree {
    /// Prepares the tree for the sandbox, after the last layer:
    ///
    /// - `/build`, `/dev`, `/proc`, `/sys` and `/tmp` are folders, never symlinks. `/var/tmp` leads
    ///   to a folder.
    /// - `resolv.conf` is a regular file in the folder that `/etc` leads to.
    /// - `/etc/hosts` has `localhost`. `/etc/passwd` and `/etc/group` have the ids 0 and 1000.
    ///
    /// # Errors
    /// See [`TreeError`].
    pub fn finish(&mut self) -> Result<(), TreeError> {
        for (name, mode) in MOUNT_POINTS {
            let name = name.as_bytes();
            self.ensure_mount_point(name, mode).map_err(|error| error.at(name))?;
        }
        self.ensure_var_tmp().map_err(|error| error.at(b"var/tmp"))?;
        self.ensure_resolv_conf().map_err(|error| error.at(b"etc/resolv.conf"))?;
        let hosts = read_etc(&self.root, "hosts")?;
        if !has_localhost(&hosts) {
            self.append_etc("hosts", hosts, LOCALHOST)?;
        }
        let passwd = read_etc(&self.root, "passwd")?;
        let group = read_etc(&self.root, "group")?;
        let accounts = Accounts::parse(&passwd, &group);
        self.append_etc("passwd", passwd, &accounts.missing_users())?;
        self.append_etc("group", group, &accounts.missing_groups())
    }

    fn ensure_mount_point(&mut self, name: &[u8], mode: u32) -> Result<(), EntryError> {
        let mut top = self.root.top()?;
        let found = status(&top, name)?.map(|found| FileType::from_raw_mode(found.st_mode));
        if found != Some(FileType::Directory) {
            self.remove(&mut top, name)?;
            self.make_folder(&mut top, name, mode, DEFAULT_MTIME)?.close()?;
        }
        Ok(top.close()?)
    }

    fn ensure_var_tmp(&mut self) -> Result<(), EntryError> {
        if self.root.find(b"var/tmp")?.is_none() {
            let mut folder = self.make_folders(b"var/tmp")?;
            folder.set_attributes(TEMPORARY_MODE, DEFAULT_MTIME)?;
            folder.close()?;
        }
        Ok(())
    }

    fn ensure_resolv_conf(&mut self) -> Result<(), EntryError> {
        let found = status(&self.make_folders(b"etc")?, b"resolv.conf")?;
        match found.map(|found| FileType::from_raw_mode(found.st_mode)) {
            Some(FileType::RegularFile) => Ok(()),
            _ => self.write_etc("resolv.conf", b""),
        }
    }

    /// Replaces a file in `/etc` by `content` followed by `lines`, unless there are no lines.
    fn append_etc(
        &mut self,
        name: &str,
        mut content: Vec<u8>,
        lines: &str,
    ) -> Result<(), TreeError> {
        if lines.is_empty() {
            return Ok(());
        }
        if content.last().is_some_and(|byte| *byte != b'\n') {
            content.push(b'\n');
        }
        content.extend_from_slice(lines.as_bytes());
        self.write_etc(name, &content).map_err(|error| error.at(format!("etc/{name}").as_bytes()))
    }

    fn write_etc(&mut self, name: &str, content: &[u8]) -> Result<(), EntryError> {
        let mut etc = self.make_folders(b"etc")?;
        let mut file = self.put_file(&mut etc, name.as_bytes(), content.len() as u64)?;
        file.write_all(content)?;
        set_attributes(&file, 0o644, DEFAULT_MTIME)?;
        Ok(etc.close()?)
    }
}

/// Reads the users and groups of the finished tree at `path`.
pub(crate) fn read_accounts(path: &Path) -> Result<Accounts, TreeError> {
    let root = Root::open(path)?;
    Ok(Accounts::parse(&read_etc(&root, "passwd")?, &read_etc(&root, "group")?))
}

/// The content of a file in `/etc`, which is empty if the name leads to no regular file.
fn read_etc(root: &Root, name: &str) -> Result<Vec<u8>, TreeError> {
    let path = format!("etc/{name}").into_bytes();
    let mut content = Vec::new();
    if let Some(file) = root.open_file(&path).map_err(|error| error.at(&path))? {
        file.take(MAX_ETC_FILE_BYTES + 1).read_to_end(&mut content)?;
    }
    if content.len() as u64 > MAX_ETC_FILE_BYTES {
        return Err(TreeError::LimitExceeded(format!("{MAX_ETC_FILE_BYTES} bytes in /etc/{name}")));
    }
    Ok(content)
}

/// Whether a line gives `localhost` an IPv4 address (hosts(5)).
fn has_localhost(hosts: &[u8]) -> bool {
    String::from_utf8_lossy(hosts).lines().any(|line| {
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        let is_ipv4 = words.next().is_some_and(|address| address.contains('.'));
        is_ipv4 && words.any(|name| name == "localhost")
    })
}
