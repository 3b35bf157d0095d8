//! The cgroup helper: a process that keeps the node's privileges, and creates and removes the
//! actions' cgroups for the unprivileged launcher. This file also finds where cgroups may be
//! created. `cgroups` is the client.
//!
//! The cgroups are below the one in which the node was started, so that its limits include the
//! actions. A v2 cgroup has either processes or child cgroups, so the node moves into a leaf
//! cgroup, and the cgroups of actions are beside that leaf.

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

/// The child cgroup that receives the node and all other processes of its cgroup.
const LEAF: &str = "buildbuildbuild-nodes";

/// The maximum number of passes to empty a cgroup in which new processes keep starting.
const MAX_MOVE_PASSES: u32 = 100;

/// The maximum number of attempts to remove a cgroup whose processes are still exiting.
const MAX_REMOVAL_ATTEMPTS: u32 = 100;

// The helper tells requests apart by their length.
const CREATE_REQUEST_BYTES: usize = 1;
const REMOVE_REQUEST_BYTES: usize = 5;

/// The systemd service of this process, if it needs `Delegate=yes` to give actions cgroups.
pub fn undelegated_service() -> Option<String> {
    let own = cgroupfs::v2_cgroup(&fs::read_to_string("/proc/self/cgroup").ok()?)?;
    // systemd starts a service's processes itself. A terminal or a CI runner may be a service too,
    // but its unit is not the node's.
    let parent = rustix::process::getppid()?.as_raw_nonzero();
    let is_own_unit = parent.get() == 1
        || fs::read(format!("/proc/{parent}/comm")).is_ok_and(|it| it == b"systemd\n");
    let name = own.file_name()?.to_str()?;
    (is_own_unit && name.ends_with(".service") && own.is_dir() && !is_delegated(&own))
        .then(|| name.to_owned())
}

/// The parent cgroups of one launcher's action cgroups, one for each hierarchy.
pub(super) struct CgroupParents {
    /// Each parent cgroup, with the control files to open in its cgroups.
    folders: Vec<(PathBuf, Vec<(ControlFile, &'static str)>)>,
    pub(super) is_v2: bool,
    /// The parent cgroup whose cgroups each get a child that the action manages. `None` unless
    /// actions run containers.
    delegating: Option<PathBuf>,
}

impl CgroupParents {
    /// Finds where this process may make cgroups, and makes a folder for them there.
    pub(super) fn find() -> Option<Self> {
        let proc_cgroup = fs::read_to_string("/proc/self/cgroup").ok()?;
        CgroupParents::find_v2(&proc_cgroup).or_else(|| CgroupParents::find_v1(&proc_cgroup))
    }

    /// Makes commands enter a v2 cgroup that they manage themselves, as a container engine
    /// requires. `None` if there is no v2 hierarchy.
    pub(super) fn with_delegation(mut self) -> Option<Self> {
        if !self.is_v2 {
            let parent_cgroup = delegation::own_hybrid_cgroup().map(|own| own.join(unique_name()));
            let Some(parent_cgroup) =
                parent_cgroup.filter(|parent_cgroup| fs::create_dir(parent_cgroup).is_ok())
            else {
                self.remove_all();
                return None;
            };
            self.folders.push((parent_cgroup, Vec::new()));
        }
        let (parent_cgroup, files) = self.folders.last_mut()?;
        files.retain(|(purpose, _)| *purpose != ControlFile::Enter);
        files.push((ControlFile::Enter, delegation::ENTER_FILE));
        self.delegating = Some(parent_cgroup.clone());
        Some(self)
    }

    /// Creates the v2 parent cgroup below the cgroup in which the node was started, or beside a
    /// shell's scope that has no limits (ADR 108).
    fn find_v2(proc_cgroup: &str) -> Option<Self> {
        let mut own = cgroupfs::v2_cgroup(proc_cgroup)?;
        if own.ends_with(LEAF) {
            // An earlier launcher has moved the node.
            own.pop();
        }
        if is_root(&own) {
            return CgroupParents::create_v2_below(&own);
        }
        // Below a unit that is not delegated, an action that exceeds its memory limit makes systemd
        // stop the whole unit.
        match own.extension().and_then(|unit| unit.to_str()).filter(|_| !is_delegated(&own)) {
            Some("scope") if !has_limits(&own) => {
                return CgroupParents::create_v2_below(own.parent()?);
            }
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
        CgroupParents::create_v2_below(&own)
    }

    /// Creates the parent cgroup in `folder`, with the controllers that are available there.
    fn create_v2_below(folder: &Path) -> Option<Self> {
        let parent_cgroup = folder.join(unique_name());
        if enable_controllers(folder) == 0 || fs::create_dir(&parent_cgroup).is_err() {
            return None;
        }
        // If the parent has processes, some controllers can be enabled, but no process can enter
        // the child.
        let kind = fs::read_to_string(parent_cgroup.join("cgroup.type")).unwrap_or_default();
        if kind.trim() != "domain" {
            remove_with_retries(&parent_cgroup);
            return None;
        }
        // A controller that fails here is absent from the cgroups; the launcher's startup report
        // then omits it.
        enable_controllers(&parent_cgroup);
        Some(CgroupParents {
            folders: vec![(parent_cgroup, V2_FILES.to_vec())],
            is_v2: true,
            delegating: None,
        })
    }

    /// Creates a v1 parent cgroup below this process's cgroup in each hierarchy.
    fn find_v1(proc_cgroup: &str) -> Option<Self> {
        let name = unique_name();
        let mut folders = Vec::new();
        for (controller, files) in V1_FILES {
            let Some(cgroup) = cgroupfs::v1_cgroup(proc_cgroup, controller) else { continue };
            let parent_cgroup = cgroup.join(&name);
            // The directory already exists if two controllers share a hierarchy.
            if fs::create_dir(&parent_cgroup).is_ok() || parent_cgroup.is_dir() {
                folders.push((parent_cgroup, files.to_vec()));
            }
        }
        (!folders.is_empty()).then_some(CgroupParents { folders, is_v2: false, delegating: None })
    }

    /// The cgroup helper's main loop: creates and removes cgroups on request, and removes all when
    /// the socket closes.
    ///
    /// A request of one byte creates the next cgroup. The reply passes the cgroup's control files,
    /// with one `ControlFile` byte for each, or is the single byte 255 if there are none. A request
    /// of five bytes removes the cgroup whose number is in the last four, and gets no reply.
    pub(super) fn serve(&self, launcher: &OwnedFd) {
        let mut number = 0u32;
        loop {
            let mut request = [0u8; REMOVE_REQUEST_BYTES];
            match rustix::net::recv(launcher, &mut request[..], RecvFlags::empty()) {
                Ok((CREATE_REQUEST_BYTES, _)) => {}
                Ok((REMOVE_REQUEST_BYTES, _)) => {
                    let [_, number @ ..] = request;
                    self.remove_cgroup(u32::from_le_bytes(number));
                    continue;
                }
                Err(rustix::io::Errno::INTR) => continue,
                _ => break,
            }
            let files = self.create_cgroup(number);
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
        self.folders.iter().for_each(|(parent_cgroup, _)| remove_with_retries(parent_cgroup));
    }

    /// Removes a cgroup. On failure, the cleanup at exit removes it.
    fn remove_cgroup(&self, number: u32) {
        for (parent_cgroup, _) in &self.folders {
            let _ = remove_tree(&parent_cgroup.join(number.to_string()));
        }
    }

    fn create_cgroup(&self, number: u32) -> Vec<(ControlFile, File)> {
        let mut files = Vec::new();
        for (parent_cgroup, names) in &self.folders {
            let folder = parent_cgroup.join(number.to_string());
            let created = fs::create_dir(&folder);
            if self.delegating.as_ref() == Some(parent_cgroup)
                && delegation::add_child(&folder).is_err()
            {
                // A command that cannot enter the child would run without limits.
                return Vec::new();
            }
            // The folder already exists if two v1 controllers share a hierarchy.
            if created.is_err_and(|error| error.kind() != io::ErrorKind::AlreadyExists) {
                continue;
            }
            for (purpose, name) in names {
                let path = folder.join(name);
                // Some files are read-only, and `cgroup.kill` is write-only.
                let file = OpenOptions::new()
                    .read(true)
                    .write(true)
                    .open(&path)
                    .or_else(|_| File::open(&path))
                    .or_else(|_| OpenOptions::new().write(true).open(&path));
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

/// Whether a v2 cgroup limits memory, processors or I/O. `pids.max` does not count, because systemd
/// sets it by default.
fn has_limits(folder: &Path) -> bool {
    let files =
        ["memory.max", "memory.high", "memory.swap.max", "cpu.max", "cpuset.cpus", "io.max"];
    let mut values = files.iter().filter_map(|name| fs::read_to_string(folder.join(name)).ok());
    values.any(|value| value.split_whitespace().next().is_some_and(|limit| limit != "max"))
}

/// True for a container's top cgroup, a cgroup that systemd marks (`Delegate=yes`), and the topmost
/// cgroup owned by a non-root node's user.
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

/// Moves all processes of a cgroup into its child [`LEAF`], because v2 allows processes only in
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

/// A unique name for this launcher's cgroups. Process ids alone repeat across pid namespaces.
fn unique_name() -> String {
    let nanos = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().subsec_nanos();
    format!("buildbuildbuild-{}-{nanos:x}", std::process::id())
}

/// Removes a cgroup and as many of its descendants as have no processes.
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

fn remove_with_retries(folder: &Path) {
    for _ in 0..MAX_REMOVAL_ATTEMPTS {
        match remove_tree(folder) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
            _ => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

    use super::*;

    /// The control files that are opened for a new cgroup below `folders`.
    fn opened(folders: Vec<(PathBuf, Vec<(ControlFile, &'static str)>)>) -> Vec<ControlFile> {
        let parents = CgroupParents { folders, is_v2: false, delegating: None };
        parents.create_cgroup(0).into_iter().map(|(purpose, _)| purpose).collect()
    }

    /// A plain folder with the file `control`. Its children reach that as `../control`, since they
    /// get no files from the kernel.
    fn hierarchy(mode: u32) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        let file = File::create(folder.path().join("control")).unwrap();
        file.set_permissions(fs::Permissions::from_mode(mode)).unwrap();
        folder
    }

    #[test]
    fn controllers_that_share_a_hierarchy_all_get_their_files() {
        let shared = hierarchy(0o644);
        let purposes = [ControlFile::Memory, ControlFile::Cpu];
        let folders = purposes.map(|it| (shared.path().into(), vec![(it, "../control")]));
        assert_eq!(opened(folders.into()), purposes);
    }

    #[test]
    fn an_ordinary_user_opens_a_write_only_file() {
        let folder = hierarchy(0o200);
        let own = capabilities(None).unwrap();
        set_capabilities(None, CapabilitySets { effective: CapabilitySet::empty(), ..own })
            .unwrap();
        let files = opened(vec![(folder.path().into(), vec![(ControlFile::Kill, "../control")])]);
        set_capabilities(None, own).unwrap();
        assert_eq!(files, [ControlFile::Kill]);
    }
}
