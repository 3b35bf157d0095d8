//! Edits the user's files for `setup --write` and `login --bazelrc`. Generated lines replace the
//! block between two marker comments. A new block goes to the end, but before the `try-import`
//! lines that end a `.bazelrc`. Every other byte stays as it is.

use std::{
    fs, io,
    ops::Range,
    path::{Path, PathBuf},
};

use anyhow::Context as _;

// Users' files already contain these markers, so their text must never change.
const BEGIN: &str = "# BEGIN buildbuildbuild setup";
const END: &str = "# END buildbuildbuild setup";
const LOGIN_MARKERS: [&str; 2] = ["# BEGIN buildbuildbuild login", "# END buildbuildbuild login"];
/// The markers of any other config end with its name.
pub(super) const DEFAULT_CONFIG: &str = "remote";
pub(super) const BAZELRC: &str = ".bazelrc";
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
const MAX_FILE_BYTES: u64 = 16 << 20;

/// A file of the user's, which need not exist.
pub(crate) struct UserFile {
    /// The path from the workspace's root.
    name: String,
    /// The target, if the file is a symbolic link.
    path: PathBuf,
    bytes: Vec<u8>,
    /// The first and the last line of the config's block.
    markers: [String; 2],
    /// The byte range of the generated block, including both markers.
    block: Option<Range<usize>>,
}

/// New lines for a file.
pub(crate) struct FileEdit<'a> {
    file: &'a UserFile,
    /// Empty if the file is to have no block.
    block: String,
}

impl UserFile {
    pub(super) fn read(root: &Path, name: &str, config: &str) -> anyhow::Result<Self> {
        let suffix = if config == DEFAULT_CONFIG { String::new() } else { format!(" {config}") };
        Self::at(root.join(name), name, [BEGIN, END].map(|it| format!("{it}{suffix}")))
    }

    /// The file with the block of `login`.
    pub(crate) fn for_login(path: &Path) -> anyhow::Result<Self> {
        Self::at(path.to_owned(), &path.to_string_lossy(), LOGIN_MARKERS.map(str::to_owned))
    }

    fn at(mut path: PathBuf, name: &str, markers: [String; 2]) -> anyhow::Result<Self> {
        let read = || {
            let mut bytes = Vec::new();
            if path.is_symlink() || path.try_exists()? {
                path = path.canonicalize()?;
                let metadata = path.metadata()?;
                anyhow::ensure!(metadata.is_file(), "it is not a regular file");
                anyhow::ensure!(metadata.len() <= MAX_FILE_BYTES, "it is larger than 16 MiB");
                bytes = fs::read(&path)?;
            }
            anyhow::ensure!(!bytes.contains(&0), "it is in UTF-16 or not text; save it as UTF-8");
            let block = find_block(&bytes, &markers)?;
            Ok(Self { name: name.to_owned(), path, bytes, markers, block })
        };
        read().with_context(|| format!("cannot use {name}"))
    }

    pub(super) fn text(&self) -> String {
        bbb_textfile::decode(&self.bytes)
    }

    /// The text before the block and after it.
    pub(crate) fn text_around_block(&self) -> [String; 2] {
        let block = self.block.clone().unwrap_or(self.bytes.len()..self.bytes.len());
        [&self.bytes[..block.start], &self.bytes[block.end..]].map(bbb_textfile::decode)
    }

    pub(crate) fn block_text(&self) -> String {
        bbb_textfile::decode(&self.bytes[self.block.clone().unwrap_or_default()])
    }

    pub(super) const fn has_block(&self) -> bool {
        self.block.is_some()
    }

    /// Whether the block comes after the `try-import` that would otherwise end the file.
    pub(super) fn has_block_after_imports(&self) -> bool {
        self.block.as_ref().is_some_and(|block| {
            trailing_imports(&self.bytes[..block.start]).is_some()
                && trailing_imports(&self.bytes).is_none()
        })
    }

    /// The lines in the blocks of all configs.
    pub(super) fn generated_text(&self) -> String {
        let text = self.text();
        let blocks = text.split(BEGIN).skip(1);
        blocks.filter_map(|it| Some(it.split_once(END)?.0.split_once('\n')?.1)).collect()
    }

    /// Replaces the block, or adds one. `None` removes it.
    pub(crate) fn with_block(&self, lines: Option<String>) -> FileEdit<'_> {
        let [begin, end] = &self.markers;
        let block = lines.map(|lines| format!(
            "{begin}\n# Running the command again replaces this block. Put your own lines after it.\n{lines}{end}\n"
        ));
        FileEdit { file: self, block: block.unwrap_or_default() }
    }
}

impl FileEdit<'_> {
    /// Whether there is nothing to write or to remove.
    pub(super) const fn is_empty(&self) -> bool {
        self.block.is_empty() && !self.file.has_block()
    }

    pub(super) fn preview(&self) -> String {
        let is_removed = self.block.is_empty() && self.file.has_block();
        let note = if is_removed { "# Remove the generated block.\n" } else { "" };
        format!("# In {}:\n{}{note}", self.file.name, self.block)
    }

    /// Returns a line for the report.
    pub(crate) fn write(&self) -> anyhow::Result<String> {
        let UserFile { name, path, bytes: old, .. } = self.file;
        let new = self.content();
        if new == *old {
            return Ok(format!("{name} is up to date."));
        }
        // Only a file in a generated package goes. One in the root may mark the workspace.
        if new.is_empty() && name.contains('/') && !name.starts_with('/') {
            fs::remove_file(path).with_context(|| format!("cannot remove {name}"))?;
            return Ok(format!("Removed {name}."));
        }
        replace(path, &new).with_context(|| format!("cannot write {name}"))?;
        Ok(format!("Wrote {name}."))
    }

    fn content(&self) -> Vec<u8> {
        let old = &self.file.bytes[..];
        let first_line = old.split(|&it| it == b'\n').next().unwrap_or_default();
        let newline = if first_line.ends_with(b"\r") { "\r\n" } else { "\n" };
        let lines = self.block.replace('\n', newline);
        if let Some(block) = &self.file.block {
            let (mut before, after) = (&old[..block.start], &old[block.end..]);
            // A block that goes takes the blank line before it along, unless text follows directly.
            let is_apart = after.is_empty() || after.starts_with(newline.as_bytes());
            if lines.is_empty() && is_apart && before.ends_with(newline.repeat(2).as_bytes()) {
                before = &before[..before.len() - newline.len()];
            }
            return [before, lines.as_bytes(), after].concat();
        }
        let is_bazelrc = Path::new(&self.file.name).ends_with(BAZELRC);
        if let Some(start) = trailing_imports(old).filter(|_| is_bazelrc) {
            let (before, imports) = old.split_at(start);
            let text = bbb_textfile::decode(before);
            let is_apart = text.lines().next_back().is_none_or(|it| it.trim().is_empty());
            let gap = if is_apart { "" } else { newline };
            return [before, format!("{gap}{lines}{newline}").as_bytes(), imports].concat();
        }
        // The blank line also ends a last line that a backslash continues.
        let gap = newline.repeat(match old.last() {
            None => 0,
            Some(b'\n') => 1,
            Some(_) => 2,
        });
        [old, gap.as_bytes(), lines.as_bytes()].concat()
    }
}

/// Reads the build file and the `others` of the generated package.
pub(super) fn read_package(
    root: &Path,
    package: &str,
    config: &str,
    build: &str,
    others: &[&str],
) -> anyhow::Result<(UserFile, Vec<UserFile>)> {
    let folder = root.join(package);
    let advice = "choose a new folder with --package";
    anyhow::ensure!(folder.is_dir() || !folder.exists(), "{package} is a file; {advice}");
    let read = |name: &str| UserFile::read(root, &format!("{package}/{name}"), config);
    let build = read(build)?;
    // A folder with the user's own files is refused: a new build file would take the folder's files
    // out of the globs of the package above.
    let is_used = fs::read_dir(&folder).is_ok_and(|mut entries| entries.next().is_some());
    anyhow::ensure!(
        build.has_block() || !is_used,
        "{package} has files that this command did not write for this tool and config; {advice}"
    );
    let mut files = Vec::new();
    for name in others {
        let file = read(name)?;
        let is_free = file.has_block() || !folder.join(name).exists();
        anyhow::ensure!(is_free, "this command did not write {package}/{name}; {advice}");
        files.push(file);
    }
    Ok((build, files))
}

fn find_block(bytes: &[u8], [begin, end]: &[String; 2]) -> anyhow::Result<Option<Range<usize>>> {
    let text = bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes);
    let mut offset = bytes.len() - text.len();
    let mut markers = Vec::new();
    for line in text.split_inclusive(|&it| it == b'\n') {
        let marker = [begin, end].into_iter().position(|it| line.trim_ascii() == it.as_bytes());
        markers.extend(marker.map(|it| (it, offset..offset + line.len())));
        offset += line.len();
    }
    match &markers[..] {
        [] => Ok(None),
        [(0, first), (1, last)] => Ok(Some(first.start..last.end)),
        _ => anyhow::bail!("it must have one line {begin:?} and then one line {end:?}, or neither"),
    }
}

/// The offset of the `try-import` lines that end a `.bazelrc`, with the comment right above them.
/// Such lines are last so that a developer's own file overrides the workspace's flags.
fn trailing_imports(bytes: &[u8]) -> Option<usize> {
    let text = bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes);
    let mut offset = bytes.len() - text.len();
    let mut imports = None;
    let mut comment = None;
    let mut is_continued = false;
    for line in text.split_inclusive(|&it| it == b'\n') {
        let words = line.trim_ascii();
        if is_continued {
            // The first line has decided.
        } else if words.starts_with(b"try-import") {
            imports = imports.or(comment).or(Some(offset));
        } else if words.is_empty() {
            comment = None;
        } else if words.starts_with(b"#") && !words.starts_with(END.as_bytes()) {
            comment = comment.or(Some(offset));
        } else {
            imports = None;
            comment = None;
        }
        is_continued = line.ends_with(b"\\\n") || line.ends_with(b"\\\r\n");
        offset += line.len();
    }
    imports
}

/// The mode stays, because a `.bazelrc` may hold a token.
fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    fs::create_dir_all(path.parent().ok_or(io::ErrorKind::InvalidInput)?)?;
    let options = bbb_textfile::Replacement { keeps_mode: true, is_synced: true };
    bbb_textfile::replace(path, bytes, options)
}
