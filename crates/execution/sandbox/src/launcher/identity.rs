//! Sets up the user namespaces and id maps of actions. Called by `template`, which builds the
//! shared root file system, and by `command`.
//!
//! An action runs as uid and gid 1000 in a user namespace, with no privileges outside it. Other ids
//! that it requests are mapped onto 1000 in a nested namespace. Outputs therefore do not depend on
//! the node's user, and there is one code path to test. On the host, the action runs as:
//! - The node's user, if that is not root. The kernel allows no other mapping.
//! - [`ACTION_HOST_ID`], which owns no host files, if the node is root. Id-mapped mounts of the
//!   node's folders translate between root and that id. Files of [`INPUT_OWNER_ID`] keep their
//!   owner, so an action can read them but cannot write or chmod them.
//! - Root without capabilities, if a folder's file system lacks id-mapped mounts. Then `template`
//!   hides root-only files, and `/proc/sys`, which uid 0 may write, is mounted read-only.

use std::ffi::c_int;
use std::fs;
use std::io::{Read, Write};
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;

use rustix::mount::OpenTreeFlags;
use rustix::process::{DumpableBehavior, Gid, Pid, Signal};

use crate::User;
use crate::setup_error::{SetupError, SetupStep, StepContext};
use crate::sys::{self, Forked};

/// The uid and gid of an action inside its namespace.
pub(crate) const ACTION_ID: u32 = User::DEFAULT.uid;

/// The host uid and gid of actions if the node is root. Outside the ranges that distributions
/// assign.
pub(super) const ACTION_HOST_ID: u32 = 0x7000_03e8;

/// The host uid of input files that actions may read but do not own.
const INPUT_OWNER_ID: u32 = ACTION_HOST_ID + 1;

/// The host ids of the users and groups 1 to 65,535 of an action that runs containers.
pub(super) const SUBORDINATE_IDS: Range<u32> = 0x7001_0001..0x7002_0000;

/// All host ids that the actions of a node of root can have.
pub(crate) const ACTION_HOST_IDS: Range<u32> = ACTION_HOST_ID..SUBORDINATE_IDS.end;

/// A kind of namespace: its flag for `unshare(2)`, and its name in `/proc/PID/ns`.
pub(super) type NamespaceKind = (c_int, &'static str);

pub(super) const USER: NamespaceKind = (libc::CLONE_NEWUSER, "user");

/// The source from which a folder of the node is mounted.
pub(crate) enum Folder {
    /// To be bound from its path.
    Path(PathBuf),
    /// An id-mapped mount of it, not yet attached anywhere.
    Mapped(OwnedFd),
}

/// The outcome of [`become_action_user`].
pub(crate) struct Identity {
    pub(crate) folders: Vec<Folder>,
    /// Whether actions have uid 0 on the host, without capabilities.
    pub(crate) is_host_root: bool,
    /// Explanations of missing isolation features.
    pub(crate) notes: Vec<String>,
    /// The host uid of actions.
    pub(crate) host_user: u32,
    /// [`INPUT_OWNER_ID`], if the folders are id-mapped.
    pub(crate) input_owner: Option<u32>,
}

/// Makes this process user [`ACTION_ID`] of a new user namespace, with all capabilities there, and
/// moves it to a new mount namespace. If the node is root, `groups` become its supplementary groups
/// on the host.
pub(crate) fn become_action_user(
    folders: &[PathBuf],
    groups: &[Gid],
    runs_containers: bool,
) -> Result<Identity, SetupError> {
    let uid = rustix::process::geteuid().as_raw();
    let gid = rustix::process::getegid().as_raw();
    let mut notes = Vec::new();
    if uid != 0 {
        sys::unshare(libc::CLONE_NEWUSER, SetupStep::UserNamespace)?;
        write_map("self", "setgroups", "deny")?;
        write_map("self", "uid_map", &format!("{ACTION_ID} {uid} 1"))?;
        write_map("self", "gid_map", &format!("{ACTION_ID} {gid} 1"))?;
        sys::unshare(libc::CLONE_NEWNS, SetupStep::Namespaces)?;
        let folders = folders.iter().cloned().map(Folder::Path).collect();
        let input_owner = None;
        return Ok(Identity { folders, is_host_root: false, notes, host_user: uid, input_owner });
    }
    let (first, count) = (SUBORDINATE_IDS.start, SUBORDINATE_IDS.len());
    let extra_map_lines =
        if runs_containers { format!("\n{first} {first} {count}") } else { String::new() };
    let mapped = match map_folders(folders, &extra_map_lines) {
        // The root of a container must never be the host's.
        Err(error) if runs_containers => return Err(error),
        mapped => mapped,
    };
    let is_host_root = mapped.is_err();
    let folders = mapped.unwrap_or_else(|error| {
        notes.push(format!(
            "actions run as the host's root without capabilities, since the node could not {}",
            error.what()
        ));
        folders.iter().cloned().map(Folder::Path).collect()
    });
    let host_id = if is_host_root { 0 } else { ACTION_HOST_ID };
    let map = format!("{ACTION_ID} {host_id} 1{extra_map_lines}");
    let [namespace] = create_namespaces([USER], &map, SetupStep::UserNamespace)?;
    set_supplementary_groups(groups)?;
    sys::setns(namespace.as_fd(), libc::CLONE_NEWUSER, SetupStep::UserNamespace)?;
    let gid = Gid::from_raw(ACTION_ID);
    rustix::thread::set_thread_res_gid(gid, gid, gid).during(SetupStep::ChangeIdentity)?;
    let uid = rustix::process::Uid::from_raw(ACTION_ID);
    rustix::thread::set_thread_res_uid(uid, uid, uid).during(SetupStep::ChangeIdentity)?;
    sys::unshare(libc::CLONE_NEWNS, SetupStep::Namespaces)?;
    let input_owner = (!is_host_root).then_some(INPUT_OWNER_ID);
    Ok(Identity { folders, is_host_root, notes, host_user: host_id, input_owner })
}

/// Replaces the supplementary groups, unless the user namespace denies `setgroups`. Root of such a
/// namespace is an ordinary user outside it and keeps that user's groups, like a non-root node.
fn set_supplementary_groups(groups: &[Gid]) -> Result<(), SetupError> {
    match rustix::thread::set_thread_groups(groups) {
        Err(rustix::io::Errno::PERM)
            if fs::read("/proc/self/setgroups")
                .is_ok_and(|content| content.starts_with(b"deny")) =>
        {
            Ok(())
        }
        outcome => outcome.during(SetupStep::ChangeIdentity),
    }
}

/// Creates id-mapped mounts that map root to [`ACTION_HOST_ID`] and [`INPUT_OWNER_ID`] to itself.
/// `extra_map_lines` are further lines of the map.
fn map_folders(folders: &[PathBuf], extra_map_lines: &str) -> Result<Vec<Folder>, SetupError> {
    let map = format!("0 {ACTION_HOST_ID} 1\n{INPUT_OWNER_ID} {INPUT_OWNER_ID} 1{extra_map_lines}");
    let [namespace] = create_namespaces([USER], &map, SetupStep::MountUserNamespace)?;
    let map = |folder: &PathBuf| {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_RECURSIVE;
        let tree = rustix::mount::open_tree(rustix::fs::CWD, folder, flags)
            .during(SetupStep::OpenFolder)
            .map_err(|error| error.about(folder.display()))?;
        sys::set_mount_attributes(
            tree.as_fd(),
            /* recursive */ true,
            0,
            Some(namespace.as_fd()),
        )
        .map_err(|error| error.about(format_args!("the ids of {}", folder.display())))?;
        Ok(Folder::Mapped(tree))
    };
    folders.iter().map(map).collect()
}

/// Creates namespaces, among them a user namespace with `map` for uids and gids, in a short-lived
/// child. Each line of `map` has an id inside, the id outside, and a count.
pub(super) fn create_namespaces<const COUNT: usize>(
    kinds: [NamespaceKind; COUNT],
    map: &str,
    step: SetupStep,
) -> Result<[OwnedFd; COUNT], SetupError> {
    let flags = kinds.iter().fold(0, |flags, (flag, _)| flags | flag);
    let (ready_reader, ready_writer) = std::io::pipe().during(step)?;
    let (done_reader, done_writer) = std::io::pipe().during(step)?;
    match sys::fork(0)? {
        Forked::Child => {
            drop(done_writer);
            drop(ready_reader);
            if sys::unshare(flags, step).is_ok() {
                // Otherwise only the host's root can open its files in `/proc`.
                let _ = rustix::process::set_dumpable_behavior(DumpableBehavior::Dumpable);
                let _ = (&ready_writer).write(b"!");
                let _ = (&done_reader).read(&mut [0]);
            }
            sys::exit(0)
        }
        Forked::Parent(pid) => {
            drop(ready_writer);
            let namespace = match (&ready_reader).read(&mut [0]) {
                Ok(1) => map_and_open(pid, kinds, map, step),
                _ => Err(SetupError::new(step, std::io::ErrorKind::PermissionDenied.into())),
            };
            drop(done_writer);
            let _ = rustix::process::kill_process(pid, Signal::KILL);
            let _ = rustix::process::waitpid(Some(pid), rustix::process::WaitOptions::empty());
            namespace
        }
    }
}

fn map_and_open<const COUNT: usize>(
    pid: Pid,
    kinds: [NamespaceKind; COUNT],
    map: &str,
    step: SetupStep,
) -> Result<[OwnedFd; COUNT], SetupError> {
    let pid = pid.as_raw_nonzero().to_string();
    write_map(&pid, "uid_map", map)?;
    write_map(&pid, "gid_map", map)?;
    let open = |(_, name)| fs::File::open(format!("/proc/{pid}/ns/{name}")).map(OwnedFd::from);
    let opened = kinds.into_iter().map(open).collect::<Result<Vec<_>, _>>().during(step)?;
    opened.try_into().map_err(|_| SetupError::new(step, std::io::ErrorKind::NotFound.into()))
}

/// Moves this process into a nested user namespace, in which its ids are those of `user`.
///
/// The kernel counts processes per user and namespace, so `RLIMIT_NPROC` then applies to this
/// action alone. Before Linux 5.14, it counts all processes of the actions' user together.
pub(crate) fn enter_own_namespace(user: User) -> Result<(), SetupError> {
    sys::unshare(libc::CLONE_NEWUSER, SetupStep::UserNamespace)?;
    // A process must be dumpable to write its own id maps. The init shares this memory and becomes
    // dumpable too. The action cannot exploit that: it has no process yet, and never has the init's
    // capabilities.
    let dumpable = rustix::process::set_dumpable_behavior;
    dumpable(DumpableBehavior::Dumpable).during(SetupStep::IdMap)?;
    let map = |id| format!("{id} {ACTION_ID} 1");
    let mapped = write_map("self", "setgroups", "deny")
        .and_then(|()| write_map("self", "uid_map", &map(user.uid)))
        .and_then(|()| write_map("self", "gid_map", &map(user.gid)));
    dumpable(DumpableBehavior::NotDumpable).during(SetupStep::IdMap)?;
    mapped
}

fn write_map(process: &str, file: &str, content: &str) -> Result<(), SetupError> {
    let path = format!("/proc/{process}/{file}");
    fs::write(&path, content).during(SetupStep::IdMap).map_err(|error| error.about(path))
}
