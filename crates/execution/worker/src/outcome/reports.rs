//! Masks an action's secrets in the outputs of a test, such as `test.xml`, which the web UI shows.
//! The outputs of other actions stay as they are, because a build depends on their bytes.

use std::{
    cell::LazyCell,
    fs::{self, File, Permissions},
    io::{self, BufRead as _, BufReader},
    os::unix::fs::PermissionsExt as _,
    path::Path,
};

use bbb_masking::{Extent, MASK, Secrets};

use crate::{outcome::collect::OutputFile, stage::prepared::PreparedAction};

/// The variables in which Bazel names a test's `coverage.dat`, and the directory of its raw data.
const COVERAGE_VARIABLES: [&str; 2] = ["COVERAGE_OUTPUT_FILE", "COVERAGE_DIR"];

impl PreparedAction {
    /// `text` without the action's secrets.
    pub(crate) fn mask(&self, text: &str) -> String {
        let secrets = Secrets::new(self.secret_values(), Extent::Parts);
        secrets.mask(text, MASK).unwrap_or_else(|| text.to_owned())
    }

    /// Replaces each text file among a test's `outputs` by a masked copy. Blocks.
    pub(crate) fn mask_reports(&self, outputs: &mut [OutputFile]) -> io::Result<()> {
        let secrets = self.secret_values();
        if secrets.is_empty() || !self.loaded.is_test() {
            return Ok(());
        }
        let copies = self.folder.blobs();
        fs::create_dir_all(&copies)?;
        let in_reports = Secrets::new(&secrets, Extent::Parts);
        // Coverage data lists source files, whose paths may share a name with a secret URL.
        let in_coverage = LazyCell::new(|| Secrets::new(&secrets, Extent::WholeValues));
        for (index, output) in outputs.iter_mut().enumerate() {
            if let OutputFile::Created(path) = output
                && let Some(report) = open_if_text(path)?
            {
                let search = if self.is_coverage(path) { &*in_coverage } else { &in_reports };
                *path = copies.join(format!("masked-{index}"));
                search.copy(report, File::create_new(path)?)?;
            }
        }
        Ok(())
    }

    fn is_coverage(&self, output: &Path) -> bool {
        self.loaded.command.environment.iter().any(|(name, value)| {
            COVERAGE_VARIABLES.contains(&name.as_str())
                && !value.is_empty()
                && output.ancestors().any(|path| path.ends_with(value))
        })
    }
}

/// `None` for a binary file, such as an archive or a picture, which a mask would corrupt.
fn open_if_text(path: &Path) -> io::Result<Option<BufReader<File>>> {
    // The test may have made it unreadable. Its mode is in the scan already.
    let make_readable = |_| {
        fs::set_permissions(path, Permissions::from_mode(0o400)).and_then(|()| File::open(path))
    };
    let mut file = BufReader::new(File::open(path).or_else(make_readable)?);
    let is_text = path.extension().is_some_and(|it| it == "xml" || it == "log")
        || !file.fill_buf()?.contains(&0);
    Ok(is_text.then_some(file))
}
