//! Starts an action's command with `execve(2)`. Called by the init, the action's first process.
//!
//! The init prepares arguments and environment. The child shares the init's memory (no page table
//! is copied), changes only its own process state, and executes the program.
//!
//! A program that cannot be run fails the action as in a shell: exit code 127 or 126 and a line on
//! stderr. If the machine is at fault, the child stores the error number in the shared memory and
//! the init reports a setup error.

use std::ffi::{CStr, CString, OsString, c_char};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::atomic::{AtomicI32, Ordering};

use rustix::process::{Pid, Resource, Rlimit, WaitOptions};
use rustix::thread::{CapabilitySet, CapabilitySets, CpuSet};

use super::cgroup_mount::CgroupMount;
use super::cgroups::{Cgroup, Controllers};
use super::containers::InnerNamespaces;
use super::identity;
use crate::program::{NOT_FOUND, NOT_RUN, candidates, is_text};
use crate::setup_error::{SetupError, SetupStep, StepContext};
use crate::streams::Stdio;
use crate::sys;
use crate::trial::Trial;
use crate::{Limits, User};

const STACK_BYTES: usize = 256 << 10;

/// Runs executable text files that have no `#!` line.
const SHELL: &CStr = c"/bin/sh";

/// How much of a program's name an error message shows. The message must fit into the smallest pipe
/// (one page), because the init does not read until the child has executed or exited.
const MAX_NAME_BYTES: usize = 2048;

/// A command that is ready to spawn.
pub(crate) struct Command {
    /// A self-test of the sandbox, which the child performs instead of executing a program.
    trial: Option<Trial>,
    /// The paths to try, in order. A `PATH` search gives several.
    candidates: Vec<CString>,
    /// The program as the first argument names it, for error messages.
    name: OsString,
    arguments: CStringArray,
    environment: CStringArray,
    /// The working directory.
    working_directory: PathBuf,
    stdin: OwnedFd,
    stdout: OwnedFd,
    stderr: OwnedFd,
    policy: Rc<SandboxPolicy>,
    /// Set by the child if it failed because of the machine; otherwise 0.
    setup_errno: AtomicI32,
}

/// The limits and restrictions that apply to a command.
pub(crate) struct SandboxPolicy {
    pub(crate) limits: Limits,
    pub(crate) user: User,
    /// The limits that the cgroup enforces.
    pub(crate) controllers: Controllers,
    pub(crate) cgroup: Option<Cgroup>,
    /// Present if the action is to see the limits of `cgroup`.
    pub(crate) cgroup_mount: Option<CgroupMount>,
    /// The affinity mask; `None` inherits the node's.
    pub(crate) cpus: Option<CpuSet>,
    /// The nested user and network namespaces of a command that may run containers.
    pub(crate) inner: Option<InnerNamespaces>,
    /// The seccomp filter. Present exactly when the action has namespaces.
    pub(crate) filter: Option<Vec<libc::sock_filter>>,
}

/// Strings and the null-terminated array of pointers to them.
struct CStringArray {
    pointers: Vec<*const c_char>,
    _strings: Vec<CString>,
}

impl CStringArray {
    fn new(strings: impl Iterator<Item = OsString>) -> io::Result<Self> {
        let strings =
            strings.map(|s| Ok(CString::new(s.into_vec())?)).collect::<io::Result<Vec<_>>>()?;
        let pointers = strings.iter().map(|s| s.as_ptr()).chain([std::ptr::null()]).collect();
        Ok(CStringArray { pointers, _strings: strings })
    }
}

impl Command {
    /// Prepares `arguments` to be run in `working_directory`. NUL bytes have been refused before.
    pub(crate) fn new(
        trial: Option<Trial>,
        arguments: Vec<OsString>,
        environment: Vec<(OsString, OsString)>,
        working_directory: PathBuf,
        Stdio { stdin, stdout, stderr }: Stdio,
        policy: Rc<SandboxPolicy>,
    ) -> Result<Self, SetupError> {
        let name = arguments.first().cloned().unwrap_or_default();
        let candidates = candidates(&name, &environment).during(SetupStep::Spawn)?;
        let environment = environment.into_iter().map(|(mut name, value)| {
            name.push("=");
            name.push(value);
            name
        });
        let stdin = match stdin {
            Some(pipe) => pipe,
            None => File::open("/dev/null").during(SetupStep::Device)?.into(),
        };
        Ok(Command {
            trial,
            candidates,
            name,
            arguments: CStringArray::new(arguments.into_iter()).during(SetupStep::Spawn)?,
            environment: CStringArray::new(environment).during(SetupStep::Spawn)?,
            working_directory,
            stdin,
            stdout,
            stderr,
            policy,
            setup_errno: AtomicI32::new(0),
        })
    }

    /// Becomes another command with the same policy.
    pub(crate) fn replace(
        &mut self,
        arguments: Vec<OsString>,
        environment: Vec<(OsString, OsString)>,
        working_directory: PathBuf,
        stdio: Stdio,
    ) -> Result<(), SetupError> {
        let policy = Rc::clone(&self.policy);
        *self = Self::new(None, arguments, environment, working_directory, stdio, policy)?;
        Ok(())
    }

    /// The command's cgroup.
    pub(crate) fn cgroup(&self) -> Option<&Cgroup> {
        self.policy.cgroup.as_ref()
    }

    /// Spawns the child. Returns once it has executed the program or failed to.
    pub(crate) fn spawn(&self) -> Result<Pid, SetupError> {
        let mut stack = vec![0; STACK_BYTES];
        let child = sys::vfork(&mut stack, self, |command| command.run_child())?;
        match self.setup_errno.load(Ordering::Relaxed) {
            0 => Ok(child),
            libc::ENOMEM if self.cgroup().is_some_and(Cgroup::reached_memory_limit) => {
                self.print_error(format_args!("cannot start within the memory limit; raise it"));
                Ok(child)
            }
            errno => {
                // The child is exiting; reap it.
                let _ = rustix::process::waitpid(Some(child), WaitOptions::empty());
                Err(SetupError::new(SetupStep::Spawn, io::Error::from_raw_os_error(errno)))
            }
        }
    }

    fn run_child(&self) -> ! {
        if let Err(error) = self.apply_policy() {
            self.fail_setup(&error);
        }
        if let Err(error) = rustix::process::chdir(&self.working_directory) {
            self.print_error(format_args!(
                "cannot enter the working directory: {}",
                io::Error::from(error)
            ));
            sys::exit(NOT_RUN);
        }
        if let Some(filter) = &self.policy.filter
            && let Err(error) = sys::install_filter(filter)
        {
            self.fail_setup(&error);
        }
        if let Some(trial) = self.trial {
            let Err(failure) = trial.perform() else { sys::exit(0) };
            let _ = rustix::io::write(&self.stderr, failure.as_bytes());
            sys::exit(1);
        }
        let mut denied = None;
        for candidate in &self.candidates {
            let error = self.execute(candidate);
            match error.raw_os_error() {
                Some(libc::ENOENT | libc::ENOTDIR) => {}
                Some(libc::EACCES) => denied = Some(error),
                // Faults of the machine, which must not become the action's exit code.
                Some(errno @ (libc::EIO | libc::ENOMEM | libc::ENFILE | libc::ETXTBSY)) => {
                    self.setup_errno.store(errno, Ordering::Relaxed);
                    sys::exit(NOT_RUN);
                }
                _ => {
                    denied = Some(error);
                    break;
                }
            }
        }
        let name = self.name.to_string_lossy();
        let name = &name[..name.floor_char_boundary(MAX_NAME_BYTES)];
        let (code, reason) = match denied {
            Some(error) => (NOT_RUN, error.to_string()),
            None if self.candidates.len() == 1 => {
                (NOT_FOUND, "no such program, or no interpreter for it".to_owned())
            }
            None => (NOT_FOUND, "no such program in PATH".to_owned()),
        };
        self.print_error(format_args!("cannot run {name}: {reason}"));
        sys::exit(code)
    }

    /// Executes `program`, through the shell if it is text without `#!`, as `execvp(3)` does.
    /// Returns only on failure.
    fn execute(&self, program: &CStr) -> io::Error {
        let error = sys::execve(program, &self.arguments.pointers, &self.environment.pointers);
        if error.raw_os_error() != Some(libc::ENOEXEC) || !is_text(program) {
            return error;
        }
        let mut arguments = vec![SHELL.as_ptr(), c"--".as_ptr(), program.as_ptr()];
        arguments.extend(self.arguments.pointers.iter().skip(1));
        sys::execve(SHELL, &arguments, &self.environment.pointers)
    }

    /// Exits the child after a failed setup step, leaving the error number for the init.
    fn fail_setup(&self, error: &SetupError) -> ! {
        self.setup_errno.store(error.errno().unwrap_or(libc::EIO), Ordering::Relaxed);
        sys::exit(NOT_RUN);
    }

    /// Sets the child's process group, streams and limits, and drops its privileges.
    fn apply_policy(&self) -> Result<(), SetupError> {
        // Only the mask needs clearing: the launcher reset all signal dispositions at startup.
        sys::block_signals(&[])?;
        // The init leads the session: in a session leader, the program's own `setpgid(2)` would
        // fail.
        rustix::process::setpgid(None, None).during(SetupStep::Spawn)?;
        rustix::stdio::dup2_stdin(self.stdin.as_fd()).during(SetupStep::Spawn)?;
        rustix::stdio::dup2_stdout(self.stdout.as_fd()).during(SetupStep::Spawn)?;
        rustix::stdio::dup2_stderr(self.stderr.as_fd()).during(SetupStep::Spawn)?;
        sys::close_from_on_exec(3)?;
        if let Some(cgroup) = &self.policy.cgroup {
            cgroup.enter()?;
            if let Some(cgroup_mount) = &self.policy.cgroup_mount {
                // The limits hold without this mount, which needs a kernel with cgroup namespaces.
                let _ = cgroup_mount.mount();
            }
        }
        if let Some(cpus) = &self.policy.cpus {
            rustix::thread::sched_setaffinity(None, cpus).during(SetupStep::Spawn)?;
        }
        let limit = |resource, value: Option<u64>| match value {
            // A lower hard limit inherited from the node still applies.
            Some(value) => {
                let maximum =
                    rustix::process::getrlimit(resource).maximum.unwrap_or(u64::MAX).min(value);
                let both = Rlimit { current: Some(maximum), maximum: Some(maximum) };
                rustix::process::setrlimit(resource, both).during(SetupStep::Spawn)
            }
            None => Ok(()),
        };
        // A limit of 1 is too small for a core file. Unlike 0, it also stops the kernel from piping
        // the core to a handler outside the sandbox: the kernel uses 1 to detect a crash of that
        // handler (see core(5)).
        limit(Resource::Core, Some(1))?;
        limit(Resource::Nofile, self.policy.limits.open_files)?;
        if !self.policy.controllers.memory {
            limit(Resource::Data, self.policy.limits.memory_bytes)?;
        }
        rustix::thread::set_no_new_privs(true).during(SetupStep::ChangeIdentity)?;
        let has_namespaces = self.policy.filter.is_some();
        if let Some(inner) = &self.policy.inner {
            inner.enter_as_root()?;
        } else if has_namespaces {
            let processes =
                self.policy.limits.processes.filter(|_| !self.policy.controllers.processes);
            // A nested user namespace gives the command other ids, and makes `RLIMIT_NPROC` count
            // only this action's processes.
            if processes.is_some() || self.policy.user != User::DEFAULT {
                identity::enter_own_namespace(self.policy.user)?;
                limit(Resource::Nproc, processes.map(u64::from))?;
            }
            // With `no_new_privs`, uid 0 does not regain capabilities by executing a program.
            let none = CapabilitySet::empty();
            let sets = CapabilitySets { effective: none, permitted: none, inheritable: none };
            rustix::thread::set_capabilities(None, sets).during(SetupStep::ChangeIdentity)?;
        }
        Ok(())
    }

    fn print_error(&self, what: std::fmt::Arguments<'_>) {
        let _ = rustix::io::write(&self.stderr, format!("buildbuildbuild: {what}\n").as_bytes());
    }
}
