//! The group helper: a process that creates and removes control groups on behalf of `groups`.
//!
//! The groups are below the one in which the node was started, so that its limits include the actions. A v2 group has
//! either processes or child groups, so the node moves into a leaf group, and the groups of actions are beside that leaf.
//!
//! A *base* is the folder that holds one launcher's groups in one hierarchy.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::net::{RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags};

use super::cgroupfs::{
    self, CGROUP_ROOT, ControlFile, MAX_FILES, V1_FILES, V2_FILES, available_controllers,
    enable_controllers,
};
use super::delegation;

/// The child group that receives the node and all other processes of its group.
const LEAF: &str = "buildbuildbuild-nodes";

/// The maximum number of passes to empty a group in which new processes keep starting.
const MAX_MOVE_PASSES: u32 = 100;

/// The maximum number of attempts to remove a group whose processes are still exiting.
const MAX_REMOVAL_ATTEMPTS: u32 = 100;

/// The folders under which groups are made, one for each hierarchy.
pub(super) struct GroupParents {
    /// Each base, with the control files to open in its groups.
    folders: Vec<(PathBuf, Vec<(ControlFile, &'static str)>)>,
    pub(super) is_v2: bool,
    /// The base whose groups each get a child that the action manages.
    delegating: Option<PathBuf>,
}

impl GroupParents {
    /// Finds where this process may make groups, and makes a folder for them there.
    pub(super) fn find() -> Option<Self> {
        let membership = fs::read_to_string("/proc/self/cgroup").ok()?;
        GroupParents::find_v2(&membership).or_else(|| GroupParents::find_v1(&membership))
    }

    /// Makes commands enter a v2 group that they manage. `None` if there is no v2 hierarchy.
    pub(super) fn with_delegation(mut self) -> Option<Self> {
        if !self.is_v2 {
            let base = delegation::own_hybrid_group().map(|own| own.join(name()));
            let Some(base) = base.filter(|base| fs::create_dir(base).is_ok()) else {
                self.remove_all();
                return None;
            };
            self.folders.push((base, Vec::new()));
        }
        let (base, files) = self.folders.last_mut()?;
        files.retain(|(purpose, _)| *purpose != ControlFile::Enter);
        files.push((ControlFile::Enter, delegation::ENTER_FILE));
        self.delegating = Some(base.clone());
        Some(self)
    }

    /// Creates the v2 base below the group in which the node was started, or beside a shell's scope that has no limits
    /// (ADR 108).
    fn find_v2(membership: &str) -> Option<Self> {
        let mut own = cgroupfs::v2_group(membership)?;
        if own.ends_with(LEAF) {
            // An earlier launcher has moved the node.
            own.pop();
        }
        if is_root(&own) {
            return GroupParents::below(&own);
        }
        // Below a unit that is not delegated, an action that exceeds its memory limit makes systemd stop the whole unit.
        match own.extension().and_then(|unit| unit.to_str()).filter(|_| !is_delegated(&own)) {
            Some("scope") if !has_limits(&own) => return GroupParents::below(own.parent()?),
            Some("scope" | "service") => return None,
            _ => {}
        }
        // With `DelegateSubgroup=`, the controllers are only available in the parent.
        if let Some(parent) = own.parent().filter(|parent| is_delegated(parent)) {
            enable_controllers(parent);
        }
        if available_controllers(&own).is_empty() {
            return None;
        }
        move_to_leaf(&own).ok()?;
        GroupParents::below(&own)
    }

    /// Creates the base in `folder`, with the controllers that are available there.
    fn below(folder: &Path) -> Option<Self> {
        let base = folder.join(name());
        if enable_controllers(folder) == 0 || fs::create_dir(&base).is_err() {
            return None;
        }
        // If the parent has processes, some controllers can be enabled, but no process can enter
        // the child.
        let kind = fs::read_to_string(base.join("cgroup.type")).unwrap_or_default();
        if kind.trim() != "domain" {
            remove(&base);
            return None;
        }
        // A controller that fails here is absent from the groups; the startup probe reports it.
        enable_controllers(&base);
        Some(GroupParents {
            folders: vec![(base, V2_FILES.to_vec())],
            is_v2: true,
            delegating: None,
        })
    }

    /// Creates a v1 base below this process's group in each hierarchy.
    fn find_v1(membership: &str) -> Option<Self> {
        let name = name();
        let mut folders = Vec::new();
        for (controller, files) in V1_FILES {
            let Some(group) = cgroupfs::v1_group(membership, controller) else { continue };
            let base = group.join(&name);
            // The directory already exists if two controllers share a hierarchy.
            if fs::create_dir(&base).is_ok() || base.is_dir() {
                folders.push((base, files.to_vec()));
            }
        }
        if folders.is_empty() {
            None
        } else {
            Some(GroupParents { folders, is_v2: false, delegating: None })
        }
    }

    /// The group helper's main loop: creates and removes groups on request, and removes all when the
    /// socket closes.
    ///
    /// A request of one byte creates the next group. The reply passes the group's control files, with
    /// one `ControlFile` byte for each, or is the single byte 255 if there are none. A request of five
    /// bytes removes the group whose number is in the last four, and gets no reply.
    pub(super) fn serve(&self, launcher: &OwnedFd) {
        let mut number = 0u32;
        loop {
            let mut request = [0u8; 5];
            match rustix::net::recv(launcher, &mut request[..], RecvFlags::empty()) {
                Ok((1, _)) => {}
                Ok((5, _)) => {
                    let [_, number @ ..] = request;
                    self.discard(u32::from_le_bytes(number));
                    continue;
                }
                Err(rustix::io::Errno::INTR) => continue,
                _ => break,
            }
            let files = self.make(number);
            number += 1;
            let purposes: Vec<u8> = files.iter().map(|(purpose, _)| *purpose as u8).collect();
            let fds: Vec<_> = files.iter().map(|(_, file)| file.as_fd()).collect();
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FILES))];
            let mut ancillary = SendAncillaryBuffer::new(&mut space);
            if !fds.is_empty() {
                ancillary.push(SendAncillaryMessage::ScmRights(&fds));
            }
            let purposes = if purposes.is_empty() { vec![u8::MAX] } else { purposes };
            if rustix::net::sendmsg(
                launcher,
                &[IoSlice::new(&purposes)],
                &mut ancillary,
                SendFlags::NOSIGNAL,
            )
            .is_err()
            {
                break;
            }
        }
        self.remove_all();
    }

    fn remove_all(&self) {
        self.folders.iter().for_each(|(base, _)| remove(base));
    }

    /// Removes a group. On failure, the cleanup at exit removes it.
    fn discard(&self, number: u32) {
        for (base, _) in &self.folders {
            let _ = remove_tree(&base.join(number.to_string()));
        }
    }

    fn make(&self, number: u32) -> Vec<(ControlFile, File)> {
        let mut files = Vec::new();
        for (base, names) in &self.folders {
            let folder = base.join(number.to_string());
            let created = fs::create_dir(&folder);
            if self.delegating.as_ref() == Some(base) && delegation::add_child(&folder).is_err() {
                // A command that cannot enter the child would run without limits.
                return Vec::new();
            }
            if created.is_err() {
                continue;
            }
            for (purpose, name) in names {
                let path = folder.join(name);
                let file = OpenOptions::new()
                    .read(true)
                    .write(true)
                    .open(&path)
                    .or_else(|_| File::open(&path));
                if let Ok(file) = file {
                    files.push((*purpose, file));
                }
            }
        }
        files.truncate(MAX_FILES);
        files
    }
}

/// Whether `folder` is the root cgroup, the only one that may have both processes and children with
/// controllers.
fn is_root(folder: &Path) -> bool {
    !folder.join("cgroup.type").exists()
}

/// Whether a v2 group limits memory, processors or I/O. `pids.max` does not count, because systemd sets it by default.
fn has_limits(folder: &Path) -> bool {
    let files =
        ["memory.max", "memory.high", "memory.swap.max", "cpu.max", "cpuset.cpus", "io.max"];
    let mut values = files.iter().filter_map(|name| fs::read_to_string(folder.join(name)).ok());
    values.any(|value| value.split_whitespace().next().is_some_and(|limit| limit != "max"))
}

/// True for a container's top group, a group that systemd marks (`Delegate=yes`), and the topmost group owned by a
/// non-root node's user.
fn is_delegated(folder: &Path) -> bool {
    let has_flag = |name| {
        let mut value = [0; 8];
        rustix::fs::getxattr(folder, name, &mut value).is_ok_and(|length| value[..length] == *b"1")
    };
    let user = rustix::process::geteuid().as_raw();
    let owned = |folder: &Path| fs::metadata(folder).is_ok_and(|found| found.uid() == user);
    folder == Path::new(CGROUP_ROOT)
        || has_flag("trusted.delegate")
        || has_flag("user.delegate")
        || (user != 0 && owned(folder) && !folder.parent().is_some_and(owned))
}

/// Moves all processes of a group into its child [`LEAF`], because v2 allows processes only in
/// leaves.
fn move_to_leaf(folder: &Path) -> io::Result<()> {
    let leaf = folder.join(LEAF);
    if let Err(error) = fs::create_dir(&leaf)
        && error.kind() != io::ErrorKind::AlreadyExists
    {
        return Err(error);
    }
    for _ in 0..MAX_MOVE_PASSES {
        let processes = fs::read_to_string(folder.join("cgroup.procs"))?;
        if processes.is_empty() {
            return Ok(());
        }
        for process in processes.lines() {
            // On failure the process has exited, or the next pass retries it.
            let _ = fs::write(leaf.join("cgroup.procs"), process);
        }
    }
    Err(io::ErrorKind::ResourceBusy.into())
}

/// A unique name for this launcher's groups. Process ids alone repeat across pid namespaces.
fn name() -> String {
    let nanos = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().subsec_nanos();
    format!("buildbuildbuild-{}-{nanos:x}", std::process::id())
}

/// Removes a group and as many of its descendants as have no processes.
fn remove_tree(folder: &Path) -> io::Result<()> {
    if fs::remove_dir(folder).is_ok() {
        return Ok(());
    }
    for child in fs::read_dir(folder)?.flatten() {
        if child.file_type()?.is_dir() {
            let _ = remove_tree(&child.path());
        }
    }
    fs::remove_dir(folder)
}

fn remove(folder: &Path) {
    for _ in 0..MAX_REMOVAL_ATTEMPTS {
        match remove_tree(folder) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
            _ => return,
        }
    }
}
