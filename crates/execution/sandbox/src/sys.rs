//! The system calls that neither `std` nor `rustix` offers as safe functions.
//!
//! The only file with `unsafe`. Each block has one `SAFETY` comment. Policy belongs to the callers.

use std::ffi::{CStr, OsStr, c_char, c_int, c_void};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::process::Pid;

use crate::setup_error::{SetupError, SetupStep};

/// Signals that the launcher and every init take with [`wait_signal`] or a signal descriptor.
pub(crate) const WATCHED_SIGNALS: [c_int; 2] = [libc::SIGCHLD, libc::SIGTERM];

/// The result of [`fork`].
pub(crate) enum Forked {
    /// This is the child.
    Child,
    /// This is the parent; holds the child's pid.
    Parent(Pid),
}

/// Copies this process, into new `namespaces` (`CLONE_NEW*`) if any are named.
///
/// Only for single-threaded processes: the launcher and its children.
pub(crate) fn fork(namespaces: c_int) -> Result<Forked, SetupError> {
    let flags = libc::c_long::from(namespaces | libc::SIGCHLD);
    // SAFETY: a null stack with neither CLONE_VM nor CLONE_SETTLS is a plain fork, and the caller
    // has one thread, so no lock of another thread is inherited.
    let pid = unsafe { libc::syscall(libc::SYS_clone, flags, 0usize, 0usize, 0usize, 0usize) };
    match pid {
        0 => Ok(Forked::Child),
        pid => match i32::try_from(pid)
            .ok()
            .and_then(|pid| if pid > 0 { Pid::from_raw(pid) } else { None })
        {
            Some(pid) => Ok(Forked::Parent(pid)),
            None => Err(SetupError::last(SetupStep::Fork)),
        },
    }
}

/// Runs `body` in a child that borrows this process's memory until it executes a program or exits.
///
/// It costs no copy of the page table. `body` never returns: its type says so.
pub(crate) fn vfork<T>(
    stack: &mut [u8],
    argument: &T,
    body: fn(&T) -> !,
) -> Result<Pid, SetupError> {
    struct Call<'a, T> {
        argument: &'a T,
        body: fn(&T) -> !,
    }
    extern "C" fn enter<T>(call: *mut c_void) -> c_int {
        // SAFETY: `call` points to the `Call` below, which outlives the child: CLONE_VFORK holds
        // its frame.
        let call = unsafe { &*call.cast::<Call<'_, T>>() };
        (call.body)(call.argument)
    }
    let call = Call { argument, body };
    // The stack grows down. It starts at least 64 bytes below the end, aligned to 16 as the ABI
    // requires.
    let top = stack.as_mut_ptr_range().end;
    let top =
        top.wrapping_sub(top.align_offset(16).wrapping_add(16) % 16 + 64).map_addr(|a| a & !15);
    // SAFETY: the stack is ours and unused by anyone else, the parent sleeps until the child has
    // left this memory (CLONE_VFORK), and `enter` never returns.
    let pid = unsafe {
        libc::clone(
            enter::<T>,
            top.cast(),
            libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD,
            (&raw const call).cast_mut().cast(),
        )
    };
    if pid > 0 {
        Pid::from_raw(pid).ok_or_else(|| SetupError::last(SetupStep::Spawn))
    } else {
        Err(SetupError::last(SetupStep::Spawn))
    }
}

/// Replaces this process by `program`; comes back only with the error.
///
/// `arguments` and `environment` end with a null pointer, as `execve(2)` has it.
pub(crate) fn execve(
    program: &CStr,
    arguments: &[*const c_char],
    environment: &[*const c_char],
) -> io::Error {
    // SAFETY: both arrays are null-terminated and their pointers are to strings that live as long
    // as the call.
    unsafe { libc::execve(program.as_ptr(), arguments.as_ptr(), environment.as_ptr()) };
    io::Error::last_os_error()
}

/// Ends this process at once: no destructors, no buffers written.
pub(crate) fn exit(code: i32) -> ! {
    // SAFETY: `_exit` takes any value and touches no memory of ours.
    unsafe { libc::_exit(code) }
}

fn signal_set(signals: &[c_int]) -> libc::sigset_t {
    // SAFETY: a sigset_t is plain old data for which all zeroes is the empty set on Linux.
    let mut set: libc::sigset_t = unsafe { std::mem::zeroed() };
    for signal in signals {
        // SAFETY: `set` is initialised, and a bad number would only be refused.
        unsafe { libc::sigaddset(&raw mut set, *signal) };
    }
    set
}

/// Sets the mask of blocked signals of this thread to exactly `signals`.
pub(crate) fn block_signals(signals: &[c_int]) -> Result<(), SetupError> {
    let set = signal_set(signals);
    // SAFETY: `set` is a valid set; the old mask is not asked for.
    let rc = unsafe { libc::sigprocmask(libc::SIG_SETMASK, &raw const set, std::ptr::null_mut()) };
    SetupError::check_return(rc, SetupStep::BlockSignals)
}

/// Gives every signal its default action.
pub(crate) fn default_signals() {
    for signal in 1..=64 {
        // SAFETY: SIG_DFL is valid for every signal; those that cannot be set are refused, which is
        // harmless.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
}

/// Waits for one of [`WATCHED_SIGNALS`] (they must be blocked), for at most `timeout`; `None` after
/// that.
pub(crate) fn wait_signal(timeout: Option<Duration>) -> Option<c_int> {
    let set = signal_set(&WATCHED_SIGNALS);
    let limit = libc::timespec {
        tv_sec: timeout.map_or(i64::MAX, |t| i64::try_from(t.as_secs()).unwrap_or(i64::MAX)),
        tv_nsec: timeout.map_or(0, |t| i64::from(t.subsec_nanos())),
    };
    // SAFETY: both pointers are to locals; no information about the signal is asked for.
    let signal =
        unsafe { libc::sigtimedwait(&raw const set, std::ptr::null_mut(), &raw const limit) };
    (signal > 0).then_some(signal)
}

/// Sends `signal` to every process that this one may signal, but itself and pid 1.
pub(crate) fn signal_all_processes(signal: c_int) {
    // SAFETY: no memory is involved. Only called as pid 1 of a pid namespace, so it reaches nobody
    // else.
    unsafe { libc::kill(-1, signal) };
}

/// The resource usage of all reaped descendants.
pub(crate) fn children_usage() -> libc::rusage {
    // SAFETY: a rusage is plain old data for which all zeroes is a value.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: `usage` is valid for writing; the call cannot fail with these arguments.
    unsafe { libc::getrusage(libc::RUSAGE_CHILDREN, &raw mut usage) };
    usage
}

/// Installs a seccomp filter on this thread; `no_new_privs` must be set.
pub(crate) fn install_filter(filter: &[libc::sock_filter]) -> Result<(), SetupError> {
    let program = libc::sock_fprog {
        len: u16::try_from(filter.len())
            .map_err(|_| SetupError::new(SetupStep::Seccomp, io::ErrorKind::InvalidInput.into()))?,
        filter: filter.as_ptr().cast_mut(),
    };
    // SAFETY: `program` points to `filter`, which outlives the call; the kernel copies and checks
    // it.
    let rc =
        unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) };
    SetupError::check_return(rc, SetupStep::Seccomp)
}

/// Installs a seccomp filter on this thread, and returns the listener for the calls that it pauses.
pub(crate) fn install_listening_filter(filter: &[libc::sock_filter]) -> io::Result<OwnedFd> {
    let len = u16::try_from(filter.len()).map_err(io::Error::other)?;
    let program = libc::sock_fprog { len, filter: filter.as_ptr().cast_mut() };
    let (mode, flags) = (libc::SECCOMP_SET_MODE_FILTER, libc::SECCOMP_FILTER_FLAG_NEW_LISTENER);
    // SAFETY: `program` points to `filter`, which outlives the call.
    let fd = unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, and nothing else owns it.
    Ok(unsafe { std::os::fd::FromRawFd::from_raw_fd(fd as c_int) })
}

/// Waits for the next call that the filter of `listener` pauses.
pub(crate) fn receive_paused_call(listener: BorrowedFd<'_>) -> io::Result<libc::seccomp_notif> {
    let data = libc::seccomp_data { nr: 0, arch: 0, instruction_pointer: 0, args: [0; 6] };
    let mut call = libc::seccomp_notif { id: 0, pid: 0, flags: 0, data };
    // SAFETY: `call` has the type that this request writes.
    let rc =
        unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call) };
    if rc < 0 { Err(io::Error::last_os_error()) } else { Ok(call) }
}

/// Lets the kernel carry out a paused call, or else return 0 without that. Fails if a signal has
/// interrupted the call.
pub(crate) fn answer_paused_call(
    listener: BorrowedFd<'_>,
    id: u64,
    is_carried_out: bool,
) -> io::Result<()> {
    let flags = if is_carried_out { libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32 } else { 0 };
    let answer = libc::seccomp_notif_resp { id, val: 0, error: 0, flags };
    // SAFETY: `answer` has the type that this request reads.
    let rc = unsafe {
        libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw const answer)
    };
    if rc < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Makes a system call in `call` fail with EINTR if it blocks. Only for a process with one thread
/// that has no other use for SIGALRM.
pub(crate) fn without_blocking<T>(call: impl FnOnce() -> T) -> T {
    extern "C" fn do_nothing(_signal: c_int) {}
    let set_timer = |tv_usec| {
        let period = libc::timeval { tv_sec: 0, tv_usec };
        let timer = libc::itimerval { it_interval: period, it_value: period };
        // SAFETY: `timer` is valid for reading, and the old value is not asked for.
        unsafe { libc::syscall(libc::SYS_setitimer, libc::ITIMER_REAL, &raw const timer, 0_usize) };
    };
    // SAFETY: all zeros are an action without flags and with an empty mask.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    action.sa_sigaction = do_nothing as *const () as usize;
    // SAFETY: the handler does nothing, and the old action is not asked for.
    unsafe { libc::sigaction(libc::SIGALRM, &raw const action, std::ptr::null_mut()) };
    set_timer(500);
    let result = call();
    set_timer(0);
    result
}

/// Changes the attributes (`MOUNT_ATTR_*`) of the mount at `tree`, and of all below it where
/// `recursive`.
pub(crate) fn set_mount_attributes(
    tree: BorrowedFd<'_>,
    recursive: bool,
    set: u64,
    id_map: Option<BorrowedFd<'_>>,
) -> Result<(), SetupError> {
    let attributes = libc::mount_attr {
        attr_set: set | if id_map.is_some() { libc::MOUNT_ATTR_IDMAP } else { 0 },
        attr_clr: 0,
        propagation: 0,
        userns_fd: id_map.map_or(0, |fd| u64::try_from(fd.as_raw_fd()).unwrap_or(u64::MAX)),
    };
    let flags = libc::AT_EMPTY_PATH | if recursive { libc::AT_RECURSIVE } else { 0 };
    // SAFETY: the path is an empty constant, `attributes` is a local of the size that is given.
    let rc = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            flags,
            &raw const attributes,
            size_of::<libc::mount_attr>(),
        )
    };
    SetupError::check_return(if rc == 0 { 0 } else { -1 }, SetupStep::MountAttributes)
}

/// Moves this process into new namespaces (`CLONE_NEW*`).
pub(crate) fn unshare(namespaces: c_int, step: SetupStep) -> Result<(), SetupError> {
    // SAFETY: no memory is involved; the caller has one thread.
    SetupError::check_return(unsafe { libc::unshare(namespaces) }, step)
}

/// Moves this process into the namespace of type `kind` (`CLONE_NEW*`) behind `namespace`.
pub(crate) fn setns(
    namespace: BorrowedFd<'_>,
    kind: c_int,
    step: SetupStep,
) -> Result<(), SetupError> {
    // SAFETY: no memory is involved; the descriptor is borrowed, hence open.
    SetupError::check_return(unsafe { libc::setns(namespace.as_raw_fd(), kind) }, step)
}

/// Brings the loopback interface of this network namespace up.
pub(crate) fn bring_up_loopback(socket: BorrowedFd<'_>) -> Result<(), SetupError> {
    // SAFETY: an ifreq is plain old data for which all zeroes is a value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(b"lo") {
        *to = *from as c_char;
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_UP | libc::IFF_RUNNING) as i16;
    // SAFETY: SIOCSIFFLAGS reads an ifreq, and `request` is one.
    SetupError::check_return(
        unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &raw const request) },
        SetupStep::Loopback,
    )
}

/// Marks every descriptor from `first` on to be closed when a program is executed.
pub(crate) fn close_from_on_exec(first: u32) -> Result<(), SetupError> {
    // SAFETY: only flags of descriptors change, none is closed.
    let rc =
        unsafe { libc::syscall(libc::SYS_close_range, first, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) };
    match SetupError::check_return(if rc == 0 { 0 } else { -1 }, SetupStep::CloseDescriptors) {
        // Linux 5.10 has the call, but not the flag.
        Err(error) if error.errno() == Some(libc::EINVAL) => close_each_on_exec(first)
            .map_err(|error| SetupError::new(SetupStep::CloseDescriptors, error)),
        outcome => outcome,
    }
}

fn close_each_on_exec(first: u32) -> io::Result<()> {
    for entry in std::fs::read_dir("/proc/self/fd")? {
        let number =
            entry?.file_name().to_string_lossy().parse::<u32>().map_err(io::Error::other)?;
        if number < first {
            continue;
        }
        // SAFETY: only a flag of the descriptor changes.
        if unsafe { libc::fcntl(number.cast_signed(), libc::F_SETFD, libc::FD_CLOEXEC) } < 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Opens a signalfd for [`WATCHED_SIGNALS`]. Those signals must be blocked.
pub(crate) fn signal_descriptor() -> Result<OwnedFd, SetupError> {
    use std::os::fd::FromRawFd;
    let set = signal_set(&WATCHED_SIGNALS);
    // SAFETY: `set` is a valid set; -1 asks for a new descriptor.
    let fd = unsafe { libc::signalfd(-1, &raw const set, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK) };
    SetupError::check_return(fd, SetupStep::SignalDescriptor)?;
    // SAFETY: the descriptor is new and nobody else has it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Sets a variable, for which the C library copies it to the heap. Only for a process with one
/// thread.
pub(crate) fn set_variable(name: &OsStr, value: &OsStr) {
    // SAFETY: the only caller has checked that no other thread exists that could read the
    // environment.
    unsafe { std::env::set_var(name, value) };
}

/// Returns the free pages of all malloc arenas to the kernel. By itself, glibc frees only the top
/// of each arena, so a process keeps the memory of its busiest moment.
pub fn release_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `malloc_trim` has no preconditions and locks each arena itself.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Allows two malloc arenas for each processor instead of glibc's eight. Call it before the first
/// thread starts.
///
/// The top of each arena keeps up to twice the largest block that the process has ever freed
/// (mallopt(3), `M_MMAP_THRESHOLD`), even after [`release_free_memory`]. So every arena can hold on
/// to megabytes.
pub fn limit_malloc_arenas() {
    #[cfg(target_env = "gnu")]
    {
        let processors = std::thread::available_parallelism().map_or(4, usize::from);
        // SAFETY: `mallopt` has no preconditions, and rejects bad values.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, c_int::try_from(2 * processors).unwrap_or(0)) };
    }
}

/// Makes a statically linked glibc resolve host names by `/etc/hosts` and DNS alone. It would
/// otherwise load the host's NSS modules, which crash if they belong to another glibc. Call it
/// before the first lookup.
pub fn use_built_in_resolver() {
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    {
        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
        }
        // SAFETY: both arguments are static C strings, as `<nss.h>` requires.
        unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
    }
}
