//! Asks `git` what the current checkout is and which files belong to it, and makes the small `.git`
//! folder of the runner.

use std::{
    env,
    io::Write as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use anyhow::Context as _;
use bbb_digest::{Digest, Function};
use bbb_rows::spelling;
use flate2::{Compression, write::ZlibEncoder};

use super::{CHECKOUT, git_index};

/// The mode of a submodule in git's index.
const SUBMODULE_MODE: &[u8] = b"160000 ";

/// Bazel needs these names for its symlinks. `--output` can make folders of them.
const BAZEL_LINKS: [&str; 3] = ["bazel-bin", "bazel-out", "bazel-testlogs"];

/// Where CI systems name the branch of a checkout that has none.
const CI_BRANCH_VARIABLES: [&str; 4] =
    ["GITHUB_HEAD_REF", "GITHUB_REF_NAME", "CI_COMMIT_REF_NAME", "BUILDKITE_BRANCH"];

/// The working tree around the current folder.
pub(super) struct Checkout {
    pub(super) root: PathBuf,
    pub(super) git_folder: PathBuf,
    /// The current folder, relative to `root`.
    subfolder: String,
    /// `None` before the first commit.
    pub(super) commit: Option<String>,
    /// Such as `refs/heads/main`; `None` for a detached `HEAD`.
    head: Option<String>,
    /// The web address of the remote `origin`, which holds no credentials.
    pub(super) repository: Option<String>,
}

/// The paths that git tracks or does not ignore, relative to the checkout. Some may be deleted.
#[derive(Default)]
pub(super) struct Listing {
    pub(super) files: Vec<String>,
    /// Those of `files` that git does not track.
    pub(super) untracked: Vec<String>,
    pub(super) submodules: Vec<String>,
    /// The index for the runner's repository; `None` if git tracks nothing.
    pub(super) index: Option<Vec<u8>>,
}

impl Checkout {
    pub(super) fn here() -> anyhow::Result<Self> {
        let here = Path::new(".");
        let folders =
            start(here, &["rev-parse", "--show-toplevel", "--absolute-git-dir", "--show-prefix"])?;
        let commit = start(here, &["rev-parse", "--quiet", "--verify", "HEAD"])?;
        let head = start(here, &["symbolic-ref", "--quiet", "HEAD"])?;
        let remote = start(here, &["config", "remote.origin.url"])?;
        let line = |git| String::from_utf8(output(git).ok()?).ok().map(|it| it.trim().to_owned());
        let [commit, head, remote] = [commit, head, remote].map(line);
        let folders = output(folders).context("run needs a git checkout, whose files it sends")?;
        let folders =
            String::from_utf8(folders).context("the current folder's name is not UTF-8")?;
        let [root, git_folder, subfolder] = Vec::from_iter(folders.lines())[..] else {
            anyhow::bail!("the current folder's name has a line break");
        };
        let repository = remote.map(|remote| spelling::repository(&remote).into_owned());
        Ok(Self {
            root: root.into(),
            git_folder: git_folder.into(),
            subfolder: subfolder.trim_end_matches('/').to_owned(),
            commit,
            head,
            // An address that is not understood keeps its user and password.
            repository: repository.filter(|it| it.starts_with("http") && !it.contains(['@', '?'])),
        })
    }

    /// Tells this repository's runners from the caller's others.
    pub(super) fn name(&self) -> String {
        self.repository.clone().unwrap_or_else(|| self.root.display().to_string())
    }

    pub(super) fn branch(&self) -> Option<String> {
        let of_ci = || {
            CI_BRANCH_VARIABLES.iter().find_map(|it| env::var(it).ok().filter(|it| !it.is_empty()))
        };
        self.head.as_deref().map(|head| spelling::branch(head).to_owned()).or_else(of_ci)
    }

    /// The current folder's path in the input root.
    pub(super) fn working_directory(&self) -> String {
        format!("{CHECKOUT}/{}", self.subfolder).trim_end_matches('/').to_owned()
    }

    /// The files of a repository at `folder` that has the caller's commit, branch and remote, but
    /// neither trees nor history.
    pub(super) fn git_files(&self, folder: &str) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
        let mut config = String::new();
        if self.object_format() == Function::Sha256 {
            config += "[core]\nrepositoryformatversion = 1\n[extensions]\nobjectformat = sha256\n";
        }
        config.extend(
            self.repository.iter().map(|url| format!("[remote \"origin\"]\nurl = {url:?}\n")),
        );
        let head = self.head.as_ref().map(|head| format!("ref: {head}")).or(self.commit.clone());
        let line = |text: &str| format!("{text}\n").into_bytes();
        let mut files = vec![
            ("config".to_owned(), config.into_bytes()),
            ("HEAD".to_owned(), line(&head.context("git has no HEAD here")?)),
            // Git needs both folders.
            ("objects/info/packs".to_owned(), Vec::new()),
            ("refs/.keep".to_owned(), Vec::new()),
        ];
        if let Some(commit) = &self.commit {
            let text = output(start(
                &self.root,
                &["--no-replace-objects", "cat-file", "commit", commit],
            )?)?;
            files.push(self.loose_object("commit", &text)?);
            files.push(("shallow".to_owned(), line(commit)));
            files.extend(self.head.iter().map(|head| (head.clone(), line(commit))));
        }
        Ok(files.into_iter().map(|(path, bytes)| (format!("{folder}/{path}"), bytes)).collect())
    }

    /// The path in a repository and the bytes of the object with this type and content.
    pub(super) fn loose_object(
        &self,
        kind: &str,
        content: &[u8],
    ) -> anyhow::Result<(String, Vec<u8>)> {
        let object = [format!("{kind} {}\0", content.len()).as_bytes(), content].concat();
        let name = Digest::of(self.object_format(), &object).hex().to_string();
        let mut encoder = ZlibEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&object)?;
        Ok((format!("objects/{}/{}", &name[..2], &name[2..]), encoder.finish()?))
    }

    fn object_format(&self) -> Function {
        let is_sha256 = self.commit.as_ref().is_some_and(|commit| commit.len() == 64);
        if is_sha256 { Function::Sha256 } else { Function::Sha1 }
    }

    /// Lists the checkout and its submodules. As in git, another repository inside is left out.
    pub(super) fn list(&self) -> anyhow::Result<Listing> {
        let mut listing = Listing::default();
        let mut pending = vec![String::new()];
        while let Some(prefix) = pending.pop() {
            let folder = self.root.join(&prefix);
            let list = |arguments: &[&str]| {
                let mut git = command(&folder, arguments);
                if !prefix.is_empty() {
                    // A hook gets these for the outer repository.
                    git.env_remove("GIT_DIR")
                        .env_remove("GIT_WORK_TREE")
                        .env_remove("GIT_INDEX_FILE");
                }
                spawn(&mut git)
            };
            let tracked = list(&["ls-files", "-z", "--stage"])?;
            let untracked = list(&["ls-files", "-z", "--others", "--exclude-standard"])?;
            let known_submodules = listing.submodules.len();
            let tracked = output(tracked)?;
            listing.add_tracked(&prefix, &tracked)?;
            if prefix.is_empty() && !tracked.is_empty() {
                listing.index = Some(git_index::encode(str::from_utf8(&tracked)?)?);
            }
            listing.add_untracked(&prefix, &output(untracked)?)?;
            let is_checked_out = |path: &&String| {
                let folder = self.root.join(path);
                !folder.is_symlink() && folder.join(".git").exists()
            };
            let submodules = listing.submodules[known_submodules..].iter().filter(is_checked_out);
            pending.extend(submodules.map(|path| format!("{path}/")));
        }
        Ok(listing)
    }
}

impl Listing {
    /// Reads records of the form `MODE HASH STAGE\tPATH\0`.
    fn add_tracked(&mut self, prefix: &str, records: &[u8]) -> anyhow::Result<()> {
        for record in records.split(|byte| *byte == 0) {
            let Some(tab) = record.iter().position(|byte| *byte == b'\t') else { continue };
            let list = if record.starts_with(SUBMODULE_MODE) {
                &mut self.submodules
            } else {
                &mut self.files
            };
            list.push(joined(prefix, &record[tab + 1..])?);
        }
        Ok(())
    }

    fn add_untracked(&mut self, prefix: &str, paths: &[u8]) -> anyhow::Result<()> {
        for path in paths.split(|byte| *byte == 0) {
            let mut folders = path.rsplit(|byte| *byte == b'/').skip(1);
            let is_fetched = folders.any(|it| BAZEL_LINKS.map(str::as_bytes).contains(&it));
            if path.last().is_some_and(|last| *last != b'/') && !is_fetched {
                let path = joined(prefix, path)?;
                self.files.push(path.clone());
                self.untracked.push(path);
            }
        }
        Ok(())
    }
}

/// Reads any bytes as git's lists of files, for the fuzz target `settings`.
pub fn any_git_listing(bytes: &[u8]) {
    let mut listing = Listing::default();
    let _ = listing.add_tracked("", bytes);
    let _ = listing.add_untracked("", bytes);
    let _ = git_index::encode(&String::from_utf8_lossy(bytes));
    assert!(listing.files.iter().chain(&listing.submodules).all(|path| !path.contains('\0')));
}

fn joined(prefix: &str, path: &[u8]) -> anyhow::Result<String> {
    let not_text =
        || format!("the name {prefix}{} is not UTF-8; rename or ignore it", path.escape_ascii());
    Ok([prefix, str::from_utf8(path).with_context(not_text)?].concat())
}

fn command(folder: &Path, arguments: &[&str]) -> Command {
    let mut git = Command::new("git");
    git.current_dir(folder).args(arguments);
    git.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    git
}

fn spawn(git: &mut Command) -> anyhow::Result<Child> {
    git.spawn().context("cannot start git, which run needs to list the files")
}

fn start(folder: &Path, arguments: &[&str]) -> anyhow::Result<Child> {
    spawn(&mut command(folder, arguments))
}

fn output(git: Child) -> anyhow::Result<Vec<u8>> {
    let output = git.wait_with_output()?;
    anyhow::ensure!(
        output.status.success(),
        "git: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(output.stdout)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_listed_name_comes_back_and_no_bytes_panic(name in "[^\\x00/]{1,20}", bytes: Vec<u8>) {
            let mut listing = Listing::default();
            let records = format!("100644 ab 0\t{name}\x00160000 cd 0\tin/{name}\0");
            listing.add_tracked("sub/", records.as_bytes()).unwrap();
            listing.add_untracked("", format!("{name}\0repository/\0bazel-bin/app\0").as_bytes()).unwrap();
            prop_assert_eq!(&listing.files, &[format!("sub/{name}"), name.clone()]);
            prop_assert_eq!(&listing.submodules, &[format!("sub/in/{name}")]);
            any_git_listing(&bytes);
        }
    }
}
