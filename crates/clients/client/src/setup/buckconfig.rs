//! Reads the settings of a Buck2 project, in the order of Buck2's `legacy_configs`.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use bbb_textfile::{assignments, decode};

pub(super) const FILE: &str = ".buckconfig";
/// Bounds the work on files that include each other.
const MAX_FILES: usize = 256;

/// Values by `section.key`. A later one replaces an earlier one.
#[derive(Default)]
pub(super) struct BuckConfig {
    values: BTreeMap<String, String>,
    section: String,
    files: usize,
}

/// The outermost folder with a `.buckconfig`, up to a `.buckroot`. The one in the home folder has
/// personal settings.
pub(super) fn root_around<'a>(here: &'a Path, home: Option<&Path>) -> Option<&'a Path> {
    let mut root = None;
    for folder in here.ancestors().take_while(|it| Some(*it) != home) {
        if folder.join(FILE).is_file() {
            root = Some(folder);
        }
        if folder.join(".buckroot").exists() {
            break;
        }
    }
    root
}

impl BuckConfig {
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.values.get(key).map(String::as_str)
    }

    /// The name of the cell at the project's root.
    pub(super) fn root_cell(&self) -> Option<&str> {
        let mut roots = self.values.iter().filter(|(_, path)| matches!(path.as_str(), "." | "./"));
        roots.find_map(|(key, _)| key.strip_prefix("cells.").or(key.strip_prefix("repositories.")))
    }

    /// Adds a file, or all files below a folder, if the path exists.
    pub(super) fn add_path(&mut self, path: &Path) -> anyhow::Result<()> {
        self.files += 1;
        anyhow::ensure!(
            self.files <= MAX_FILES,
            "{FILE} includes more than {MAX_FILES} files, or itself"
        );
        let failure = || format!("cannot read {}", path.display());
        if path.is_dir() {
            sorted_entries(path).with_context(failure)?.iter().try_for_each(|it| self.add_path(it))
        } else if path.is_file() {
            let text = decode(&fs::read(path).with_context(failure)?);
            self.add_text(&text, path.parent().unwrap_or(path))
        } else {
            Ok(())
        }
    }

    /// Adds the text of a file in `folder`.
    pub(super) fn add_text(&mut self, text: &str, folder: &Path) -> anyhow::Result<()> {
        let joined = Vec::from_iter(text.lines().map(str::trim)).join("\n").replace("\\\n", "");
        for line in assignments(&joined) {
            let between = |start, end| Some(line.name.strip_prefix(start)?.split_once(end)?.0);
            if let Some(section) = between("[", ']') {
                section.clone_into(&mut self.section);
            } else if let Some(value) = line.value {
                self.values.insert(format!("{}.{}", self.section, line.name), value.to_owned());
            } else if let Some(path) = between("<file:", '>').or(between("<?file:", '>')) {
                self.add_path(&folder.join(path))?;
            }
        }
        Ok(())
    }
}

fn sorted_entries(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths =
        fs::read_dir(folder)?.map(|it| Ok(it?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}
