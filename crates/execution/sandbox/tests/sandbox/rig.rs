//! The test rig: a sandbox in a temporary folder, and builders of requests for it.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bbb_sandbox::{
    Config, Enforced, ExecRoot, Exit, LinuxSandbox, Mode, Request, Sandbox, Staging,
};
pub(crate) use bbb_testing::until;

/// A command's exit status and output.
#[derive(Debug)]
pub(crate) struct Finished {
    pub(crate) exit: Exit,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Finished {
    pub(crate) fn code(&self) -> i32 {
        self.exit.status.code()
    }
}

/// A started sandbox.
pub(crate) struct Rig {
    pub(crate) sandbox: LinuxSandbox,
    folder: tempfile::TempDir,
    next: AtomicU32,
}

/// The folders of one command.
#[derive(Clone)]
pub(crate) struct Staged {
    pub(crate) folder: PathBuf,
}

impl Staged {
    pub(crate) fn lower(&self) -> PathBuf {
        self.folder.join("lower")
    }

    pub(crate) fn upper(&self) -> PathBuf {
        self.folder.join("upper")
    }

    /// A request for a shell script, with a `PATH`.
    pub(crate) fn script(&self, sandbox: &dyn Sandbox, script: &str) -> Request {
        self.program(sandbox, &["/bin/sh", "-c", script])
    }

    pub(crate) fn program(&self, sandbox: &dyn Sandbox, arguments: &[&str]) -> Request {
        let root = match sandbox.features().staging {
            Staging::Overlay => ExecRoot::Overlay {
                lowers: vec![self.lower()],
                upper: self.upper(),
                work: self.folder.join("work"),
            },
            Staging::Plain => ExecRoot::Plain(self.lower()),
        };
        let mut request = Request::new(
            arguments.iter().map(Into::into).collect(),
            root,
            self.folder.join("tmp"),
            self.folder.join("stdout"),
            self.folder.join("stderr"),
        );
        request.environment = vec![("PATH".into(), "/usr/bin:/bin".into())];
        // Whatever goes wrong, no test hangs.
        request.timeout = Some(Duration::from_secs(60));
        request
    }

    pub(crate) fn stdout(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.folder.join("stdout")).unwrap()).into_owned()
    }

    pub(crate) fn stderr(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.folder.join("stderr")).unwrap()).into_owned()
    }
}

impl Rig {
    pub(crate) async fn new(mode: Mode) -> Self {
        Rig::configured(|config| config.mode = mode).await
    }

    /// A rig with a modified configuration.
    pub(crate) async fn configured(change: impl FnOnce(&mut Config)) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut config = Config::new(folder.path().to_owned());
        config.mode = Mode::Namespaces;
        config.launcher = Some(launcher());
        change(&mut config);
        let sandbox = bbb_sandbox::start(config).await.unwrap();
        // Set where cgroups are known to work, so that no test of them is skipped.
        if std::env::var_os("BBB_ALL_LIMITS").is_some() {
            let enforced = sandbox.features().limits;
            assert_eq!(
                [enforced.memory, enforced.processes, enforced.cpu],
                [Enforced::Action; 3],
                "{enforced:?}"
            );
        }
        Rig { sandbox, folder, next: AtomicU32::new(0) }
    }

    /// One rig with namespaces, and one without.
    pub(crate) async fn all() -> [Self; 2] {
        [Rig::new(Mode::Namespaces).await, Rig::new(Mode::None).await]
    }

    pub(crate) fn path(&self) -> &Path {
        self.folder.path()
    }

    pub(crate) fn stage(&self) -> Staged {
        let folder = self.folder.path().join(self.next.fetch_add(1, Ordering::Relaxed).to_string());
        for name in ["lower", "upper", "work", "tmp"] {
            fs::create_dir_all(folder.join(name)).unwrap();
        }
        for name in ["stdout", "stderr"] {
            fs::write(folder.join(name), b"").unwrap();
        }
        Staged { folder }
    }

    pub(crate) async fn run(&self, staged: &Staged, request: Request) -> Finished {
        let exit = self.sandbox.run(request).await.unwrap();
        Finished { exit, stdout: staged.stdout(), stderr: staged.stderr() }
    }

    /// Runs a shell script in fresh folders.
    pub(crate) async fn script(&self, script: &str) -> Finished {
        let staged = self.stage();
        self.run(&staged, staged.script(&self.sandbox, script)).await
    }

    /// Runs a script that prints and then hangs until its timeout. Retries with a longer timeout if
    /// the machine was too busy for the script to print.
    pub(crate) async fn timed_out(&self, script: &str, grace: Duration) -> Finished {
        for timeout_ms in [300, 3_000, 15_000] {
            let staged = self.stage();
            let mut request = staged.script(&self.sandbox, script);
            request.timeout = Some(Duration::from_millis(timeout_ms));
            request.grace = grace;
            let finished = self.run(&staged, request).await;
            if !finished.stdout.is_empty() {
                return finished;
            }
        }
        panic!("the script did not begin: {script}");
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        // `TempDir` cannot remove the unreadable directories that overlays leave.
        let _ = bbb_sandbox::remove_tree(self.folder.path());
    }
}

/// The launcher to test. `scripts/kernel-trial` names a node binary.
pub(crate) fn launcher() -> PathBuf {
    std::env::var_os("BBB_LAUNCHER")
        .map_or(env!("CARGO_BIN_EXE_bbb-launcher").into(), PathBuf::from)
}

/// Whether any process on the machine has `marker` among its arguments.
pub(crate) fn is_running(marker: &str) -> bool {
    fs::read_dir("/proc").unwrap().any(|entry| {
        let path = entry.unwrap().path().join("cmdline");
        fs::read(path).is_ok_and(|line| {
            line.split(|byte| *byte == 0).any(|argument| argument == marker.as_bytes())
        })
    })
}

/// A unique `sleep` argument that identifies a test's processes. Each use needs its own `number`.
pub(crate) fn marker(number: u32) -> String {
    format!("98{}{number:03}", std::process::id())
}
