//! The binary that `deploy` installs.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use bbb_digest::{Digest, Function};
use bbb_work_wire::release;

/// The values of `e_machine` in an ELF header, with the names that `uname -m` prints.
const ARCHITECTURES: [(u16, &str); 2] = [(62, "x86_64"), (183, "aarch64")];

pub(super) struct Binary {
    pub(super) path: PathBuf,
    /// As `sha256sum` prints it.
    pub(super) checksum: String,
    /// `None` for an architecture that no release has.
    architecture: Option<&'static str>,
    /// Whether `--binary` has chosen it.
    is_named: bool,
}

impl Binary {
    /// Reads the `named` file, or else this program.
    pub(super) fn read(named: Option<&Path>) -> anyhow::Result<Self> {
        let path = named.map_or_else(std::env::current_exe, |path| Ok(path.to_owned()))?;
        let bytes =
            std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let (true, Some(&[low, high])) = (bytes.starts_with(b"\x7fELF"), bytes.get(18..20)) else {
            anyhow::bail!("{} is no program for Linux; unpack an archive first", path.display());
        };
        let known = ARCHITECTURES.iter().find(|(code, _)| *code == u16::from_le_bytes([low, high]));
        Ok(Self {
            path,
            checksum: Digest::of(Function::Sha256, &bytes).hex().to_string(),
            architecture: known.map(|(_, name)| *name),
            is_named: named.is_some(),
        })
    }

    /// Refuses a rollback that is too far, or that nobody has asked for. `replaced` is the version
    /// that the machine has, unless it keeps its binary.
    pub(super) fn check_version(
        &self,
        version: &str,
        replaced: Option<&str>,
    ) -> anyhow::Result<()> {
        anyhow::ensure!(
            !release::is_too_old(version),
            "{version} is older than the last release, so the other nodes would refuse it"
        );
        if let Some(old) = replaced.filter(|old| !self.is_named && release::is_older(version, old))
        {
            anyhow::bail!(
                "it has {old}, and this program is {version}; upgrade this program, or name it with \
                 --binary to go back"
            );
        }
        Ok(())
    }

    pub(super) fn check_runs_on(&self, architecture: &str) -> anyhow::Result<()> {
        if let Some(own) = self.architecture.filter(|own| *own != architecture) {
            anyhow::bail!(
                "the machine is {architecture}, but {} is for {own}; name another with --binary, \
                 or install the Debian package there",
                self.path.display()
            );
        }
        Ok(())
    }
}
