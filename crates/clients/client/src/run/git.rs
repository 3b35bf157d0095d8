//! Starts the caller's `git`, and asks it what the current checkout is.

use std::{
    env, fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    sync::Mutex,
    thread,
};

use anyhow::Context as _;
use bbb_git::ObjectFormat;
use bbb_rows::spelling;

use super::CHECKOUT;

/// Where CI systems name the branch of a checkout that has none.
const CI_BRANCH_VARIABLES: [&str; 4] =
    ["GITHUB_HEAD_REF", "GITHUB_REF_NAME", "CI_COMMIT_REF_NAME", "BUILDKITE_BRANCH"];

/// A hook gets these for the outer repository.
const REPOSITORY_VARIABLES: [&str; 3] = ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"];

/// macOS cannot create a pipe with close-on-exec in one step. A git that another thread starts
/// meanwhile would inherit the pipe, and hold it open.
static SPAWN_LOCK: Mutex<()> = Mutex::new(());

/// A working tree: the one around the current folder, or one of its submodules.
pub(super) struct Checkout {
    pub(super) root: PathBuf,
    pub(super) git_folder: PathBuf,
    /// The git folder that all worktrees of the repository share.
    pub(super) common_folder: PathBuf,
    /// The current folder, relative to `root`.
    pub(super) subfolder: String,
    pub(super) format: ObjectFormat,
    /// `None` before the first commit.
    pub(super) commit: Option<String>,
    /// Such as `refs/heads/main`; `None` for a detached `HEAD`.
    pub(super) head: Option<String>,
    /// The web address of the remote `origin`, which holds no credentials.
    pub(super) repository: Option<String>,
    /// The path of `origin`, if that is a folder.
    local_origin: Option<String>,
    is_submodule: bool,
}

/// A git that has started.
pub(super) struct RunningGit(Child);

impl Checkout {
    pub(super) fn here() -> anyhow::Result<Self> {
        Self::around(Path::new("."), /* is_submodule */ false)
    }

    pub(super) fn of_submodule(folder: &Path) -> anyhow::Result<Self> {
        Self::around(folder, /* is_submodule */ true)
    }

    fn around(folder: &Path, is_submodule: bool) -> anyhow::Result<Self> {
        let start = |arguments: &[&str]| RunningGit::start(folder, is_submodule, arguments);
        let facts = start(&[
            "rev-parse",
            "--show-toplevel",
            "--absolute-git-dir",
            "--git-common-dir",
            "--show-prefix",
            "--show-object-format",
        ])?;
        let commit = start(&["rev-parse", "--quiet", "--verify", "HEAD"])?;
        let head = start(&["symbolic-ref", "--quiet", "HEAD"])?;
        // `insteadOf` may turn a web address into that of a mirror, or a short name into an
        // address.
        let written = start(&["config", "remote.origin.url"])?;
        let rewritten = start(&["remote", "get-url", "origin"])?;
        let line = |git: RunningGit| Some(git.text().ok()?.trim().to_owned());
        let [commit, head, remotes @ ..] = [commit, head, written, rewritten].map(line);
        let facts = facts.output().context("run needs a git checkout, whose files it sends")?;
        let facts = String::from_utf8(facts).context("the current folder's name is not UTF-8")?;
        let [root, git_folder, common_folder, subfolder, format] =
            Vec::from_iter(facts.lines())[..]
        else {
            anyhow::bail!("the current folder's name has a line break");
        };
        let mut addresses =
            remotes.iter().flatten().map(|remote| spelling::repository(remote).into_owned());
        Ok(Self {
            root: root.into(),
            git_folder: git_folder.into(),
            common_folder: folder.join(common_folder),
            subfolder: subfolder.trim_end_matches('/').to_owned(),
            format: if format == "sha256" { ObjectFormat::Sha256 } else { ObjectFormat::Sha1 },
            commit,
            head,
            // An address that is not understood keeps its user and password.
            repository: addresses
                .find(|address| address.starts_with("http") && !address.contains(['@', '?'])),
            local_origin: remotes.iter().flatten().find_map(|remote| {
                Some(remote.trim_start_matches("file://").to_owned())
                    .filter(|path| path.starts_with('/'))
            }),
            is_submodule,
        })
    }

    /// Tells this repository's runners from the caller's others.
    pub(super) fn name(&self) -> String {
        let origin = self.repository.clone().or(self.local_origin.clone());
        origin.unwrap_or_else(|| self.root.display().to_string())
    }

    pub(super) fn branch(&self) -> Option<String> {
        let of_ci = || {
            CI_BRANCH_VARIABLES
                .iter()
                .find_map(|name| env::var(name).ok().filter(|branch| !branch.is_empty()))
        };
        self.head.as_deref().map(|head| spelling::branch(head).to_owned()).or_else(of_ci)
    }

    /// The current folder's path in the input root.
    pub(super) fn working_directory(&self) -> String {
        format!("{CHECKOUT}/{}", self.subfolder).trim_end_matches('/').to_owned()
    }

    /// Starts git at the top of the working tree.
    pub(super) fn git(&self, arguments: &[&str]) -> anyhow::Result<RunningGit> {
        RunningGit::start(&self.root, self.is_submodule, arguments)
    }

    /// A pack with `objects`, and its index. Git keeps the deltas that it has, and searches for no
    /// others.
    pub(super) fn pack(&self, objects: &[String]) -> anyhow::Result<[Vec<u8>; 2]> {
        // Git writes its temporary files among the objects, where the caller may not write. So it
        // gets an empty folder for those, which leads to the real one.
        let folder = tempfile::tempdir()?;
        let real = self.git(&["rev-parse", "--git-path", "objects"])?.text()?;
        let real = self.root.join(real.trim_end_matches('\n'));
        fs::create_dir(folder.path().join("info"))?;
        fs::write(folder.path().join("info/alternates"), real.as_os_str().as_encoded_bytes())?;
        let arguments = ["-c", "pack.packSizeLimit=0", "pack-objects", "--quiet", "--window=0"];
        let mut git = RunningGit::command(&self.root, self.is_submodule, &arguments);
        git.arg(folder.path().join("sent")).env("GIT_OBJECT_DIRECTORY", folder.path());
        let hash = String::from_utf8(RunningGit::spawn(git)?.output_for(objects)?)?;
        let read =
            |extension| fs::read(folder.path().join(format!("sent-{}.{extension}", hash.trim())));
        Ok([read("pack")?, read("idx")?])
    }
}

impl RunningGit {
    fn start(folder: &Path, is_submodule: bool, arguments: &[&str]) -> anyhow::Result<Self> {
        Self::spawn(Self::command(folder, is_submodule, arguments))
    }

    fn command(folder: &Path, is_submodule: bool, arguments: &[&str]) -> Command {
        let mut git = Command::new("git");
        git.current_dir(folder).args(["--no-replace-objects", "--no-optional-locks"]);
        git.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        // A partial clone fetches objects, which the command may never need.
        git.env("GIT_TERMINAL_PROMPT", "0");
        for name in REPOSITORY_VARIABLES.iter().filter(|_| is_submodule) {
            git.env_remove(name);
        }
        git
    }

    fn spawn(mut git: Command) -> anyhow::Result<Self> {
        let _guard = cfg!(target_os = "macos").then(|| SPAWN_LOCK.lock());
        git.spawn().map(Self).context("cannot start git, which run needs to list the files")
    }

    /// Waits for what it prints.
    pub(super) fn output(self) -> anyhow::Result<Vec<u8>> {
        stdout_if_passed(self.0.wait_with_output()?)
    }

    pub(super) fn text(self) -> anyhow::Result<String> {
        Ok(String::from_utf8_lossy(&self.output()?).into_owned())
    }

    /// Like [`Self::output`], with one of `lines` after another as its stdin.
    pub(super) fn output_for(self, lines: &[impl AsRef<str>]) -> anyhow::Result<Vec<u8>> {
        let input = String::from_iter(lines.iter().flat_map(|line| [line.as_ref(), "\n"]));
        stdout_if_passed(self.feed(&input)?)
    }

    /// Like [`Self::output`], for a search in `input` that exits with 1 if it finds nothing.
    pub(super) fn matches_in(self, input: &str) -> anyhow::Result<Vec<u8>> {
        let output = self.feed(input)?;
        if output.status.code() == Some(1) { Ok(Vec::new()) } else { stdout_if_passed(output) }
    }

    fn feed(mut self, input: &str) -> io::Result<Output> {
        let stdin = self.0.stdin.take();
        thread::scope(|scope| {
            // If git does not read it all, its exit code says why.
            scope.spawn(|| stdin.map(|mut stdin| stdin.write_all(input.as_bytes())));
            self.0.wait_with_output()
        })
    }
}

fn stdout_if_passed(output: Output) -> anyhow::Result<Vec<u8>> {
    let message = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "git: {}", message.trim());
    Ok(output.stdout)
}
