//! Runs `git` in a private directory, isolated from the machine's configuration.
//!
//! git connects only to the addresses it is given. Redirects, password prompts, hooks, filters and
//! submodules are disabled. Settings are passed in the environment, because other users can read
//! command lines.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io::{self, Read as _, Seek as _, SeekFrom},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use super::{
    supervisor::{ChildGuard, Supervisor},
    trust::write_trusted,
};

/// Settings that do not depend on what is fetched.
const SETTINGS: [(&str, &str); 18] = [
    ("advice.detachedHead", "false"),
    ("core.askPass", "/bin/false"),
    ("core.bigFileThreshold", "8m"),
    ("core.hooksPath", "/dev/null"),
    ("core.packedGitWindowSize", "16m"),
    ("core.packedGitLimit", "256m"),
    ("credential.helper", ""),
    ("fetch.recurseSubmodules", "false"),
    // Keep the download as one pack file, which the file size limit bounds.
    ("fetch.unpackLimit", "1"),
    ("gc.auto", "0"),
    ("http.followRedirects", "false"),
    ("http.lowSpeedLimit", "1"),
    ("http.proxyAuthMethod", "basic"),
    ("maintenance.auto", "false"),
    ("pack.threads", "2"),
    ("protocol.allow", "never"),
    ("tar.umask", "022"),
    ("transfer.bundleURI", "false"),
];

/// Overrides the repository's `.gitattributes`, so that the archive has exactly the committed
/// content.
const ATTRIBUTES: &str =
    "* -export-ignore -export-subst -text -crlf -eol -ident -filter -working-tree-encoding\n";

/// The longest time that a server may send nothing.
pub(super) const MAX_STALL: Duration = Duration::from_secs(60);

/// libcurl's message for that timeout.
pub(super) const TOO_SLOW: &str = "Operation too slow";

/// Environment variables that git inherits.
const INHERITED_ENV: [&str; 1] = ["PATH"];

/// How much of git's stderr an error includes.
const MAX_STDERR_BYTES: u64 = 1 << 10;

/// A temporary bare repository, deleted on drop.
pub(super) struct Git {
    folder: PathBuf,
    object_format: &'static str,
    settings: Vec<(String, String)>,
    supervisor: Supervisor,
    /// The limit of each file.
    limit_bytes: u64,
}

/// Why a git command failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum GitError {
    /// git is not installed.
    #[error("git is not installed on this node")]
    NotInstalled,
    /// The revision does not exist, or is not on the requested branch.
    #[error("revision not found in the repository: {0}")]
    NotFound(String),
    /// The repository exceeds this many bytes.
    #[error("the repository has more than the {0} bytes allowed")]
    TooLarge(u64),
    /// Any other failure: the subcommand and its stderr, or its exit status if that is empty.
    #[error("git {0} fails: {1}")]
    Exited(&'static str, String),
    /// A local I/O error.
    #[error("cannot run git")]
    Io(#[from] io::Error),
}

impl Git {
    /// Creates `folder` and a repository in it. `settings` override the fixed ones, and
    /// `limit_bytes` limits each file.
    pub(super) fn init(
        folder: PathBuf,
        object_format: &'static str,
        mut settings: Vec<(String, String)>,
        limit_bytes: u64,
        supervisor: Supervisor,
    ) -> Result<Self, GitError> {
        fs::create_dir(&folder)?;
        let trusted = folder.join("trusted");
        if write_trusted(&trusted)? {
            settings.push(("http.sslCAInfo".to_owned(), trusted.to_string_lossy().into_owned()));
        }
        let git = Self { folder, object_format, settings, supervisor, limit_bytes };
        let format = format!("--object-format={object_format}");
        git.run("init", &["--quiet", "--bare", "--template=", &format, "."])?;
        fs::create_dir_all(git.folder.join("info"))?;
        fs::write(git.folder.join("info/attributes"), ATTRIBUTES)?;
        Ok(git)
    }

    /// Creates a second repository with the same settings in a subdirectory.
    pub(super) fn nested(&self, name: &str) -> Result<Self, GitError> {
        let Self { folder, object_format, settings, supervisor, limit_bytes } = self;
        let folder = folder.join(name);
        let settings = settings.clone();
        Self::init(folder, object_format, settings, *limit_bytes, supervisor.clone())
    }

    /// Runs a command to its end.
    pub(super) fn run(
        &self,
        command: &'static str,
        arguments: &[impl AsRef<OsStr>],
    ) -> Result<(), GitError> {
        self.finish(command, self.start(command, arguments, Stdio::null())?)
    }

    /// Starts a command.
    pub(super) fn start(
        &self,
        command: &'static str,
        arguments: &[impl AsRef<OsStr>],
        stdout: Stdio,
    ) -> Result<ChildGuard, GitError> {
        let mut git = Command::new("git");
        git.arg(command).args(arguments).current_dir(&self.folder);
        git.env_clear()
            .envs(INHERITED_ENV.iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
        git.envs([
            ("GIT_ASKPASS", "/bin/false"),
            ("GIT_ATTR_NOSYSTEM", "1"),
            ("GIT_CONFIG_GLOBAL", "/dev/null"),
            ("GIT_CONFIG_NOSYSTEM", "1"),
            ("GIT_NO_LAZY_FETCH", "1"),
            ("GIT_NO_REPLACE_OBJECTS", "1"),
            ("GIT_TERMINAL_PROMPT", "0"),
            ("LC_ALL", "C"),
        ]);
        // Keeps git from looking for a repository or configuration elsewhere.
        git.env("GIT_DIR", &self.folder).env("HOME", &self.folder);
        let fixed = SETTINGS.iter().map(|(key, value)| (*key, *value));
        let own = self.settings.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let count = SETTINGS.len() + self.settings.len();
        git.env("GIT_CONFIG_COUNT", count.to_string());
        for (index, (key, value)) in fixed.chain(own).enumerate() {
            git.env(format!("GIT_CONFIG_KEY_{index}"), key);
            git.env(format!("GIT_CONFIG_VALUE_{index}"), value);
        }
        let stderr = File::create(self.stderr_path())?;
        git.stdin(Stdio::null()).stdout(stdout).stderr(stderr);
        self.supervisor.start(&mut git, self.limit_bytes).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => GitError::NotInstalled,
            _ => GitError::Io(error),
        })
    }

    /// Waits for the end of a command.
    pub(super) fn finish(&self, command: &'static str, guard: ChildGuard) -> Result<(), GitError> {
        let status = guard.wait()?;
        if status.success() {
            return Ok(());
        }
        if bytes_in(&self.folder) >= self.limit_bytes {
            return Err(GitError::TooLarge(self.limit_bytes));
        }
        let stderr = self.stderr_tail().unwrap_or_default();
        // stderr includes text from the server, so strip terminal control characters.
        let lines = stderr.split(|c: char| c.is_control()).map(str::trim);
        let stderr = lines.filter(|line| !line.is_empty()).collect::<Vec<_>>().join(", ");
        Err(GitError::Exited(command, if stderr.is_empty() { status.to_string() } else { stderr }))
    }

    fn stderr_path(&self) -> PathBuf {
        self.folder.join("said")
    }

    /// The end of the last command's stderr.
    fn stderr_tail(&self) -> io::Result<String> {
        let mut stderr = File::open(self.stderr_path())?;
        let len = stderr.metadata()?.len();
        stderr.seek(SeekFrom::Start(len.saturating_sub(MAX_STDERR_BYTES)))?;
        let mut bytes = Vec::new();
        stderr.take(MAX_STDERR_BYTES).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

impl Drop for Git {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.folder);
    }
}

/// The disk usage of a directory tree; missing entries count as 0. Recursion is safe because git's
/// directories are shallow.
pub(super) fn bytes_in(folder: &Path) -> u64 {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let sizes = entries.filter_map(|entry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() {
            bytes_in(&entry.path())
        } else {
            // A small file occupies whole blocks.
            metadata.len().max(metadata.blocks() * 512)
        })
    });
    sizes.sum()
}
