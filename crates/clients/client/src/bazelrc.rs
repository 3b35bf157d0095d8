//! Reads a `.bazelrc` with its imports, and computes the options that Bazel would use. Client
//! commands infer their server and headers from these options, and the node's `doctor` checks them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::Read as _,
    path::Path,
};

use bbb_textfile::{BazelrcLine, bazelrc_lines};

use crate::address::Address;

/// Bounds the work on files that import each other.
const MAX_FILES: usize = 32;
const MAX_FILE_BYTES: u64 = 1 << 20;
const MAX_CONFIGS: usize = 1024;
const MAX_APPLIED_CONFIGS: usize = 128;

/// Bazel asks this server for downloads, and then reads them from `--remote_cache`.
pub(crate) const DOWNLOADER: &str = "experimental_remote_downloader";

/// The flags that name a server to which Bazel sends credentials.
pub(crate) const SERVER_FLAGS: [&str; 4] =
    ["remote_executor", "remote_cache", "bes_backend", DOWNLOADER];

/// The flags that name a socket through which Bazel connects to those servers.
pub(crate) const PROXY_FLAGS: [&str; 2] = ["remote_proxy", "bes_proxy"];

/// A service that fetches outputs for Bazel. It gets no credentials.
pub(crate) const OUTPUT_SERVICE: &str = "experimental_remote_output_service";

/// Other names of those flags, each with the name that Bazel 7 to 9 take without a warning.
const SYNONYMS: [(&str, &str); 4] = [
    ("remote_http_cache", "remote_cache"),
    ("remote_cache_proxy", "remote_proxy"),
    ("remote_downloader", DOWNLOADER),
    ("remote_output_service", OUTPUT_SERVICE),
];

/// The lines of a file and of its imports, in order. The version of Bazel is unknown, so an import
/// for some versions counts for all.
///
/// # Errors
/// A message for the user, if the file or a required import cannot be read.
pub fn read_bazelrc(path: &Path) -> Result<Vec<BazelrcLine>, String> {
    let workspace = std::path::absolute(path).ok().and_then(|path| Some(path.parent()?.to_owned()));
    let lines = read_with_imports(path, &workspace.unwrap_or_default())?;
    Ok(lines.into_iter().map(|(_, line)| line).collect())
}

/// Like [`read_bazelrc`], for a file in any place. Each line comes with whether its file is in
/// `workspace`.
pub(crate) fn read_with_imports(
    path: &Path,
    workspace: &Path,
) -> Result<Vec<(bool, BazelrcLine)>, String> {
    read_chosen(path, workspace, |_| true)
}

/// Like [`read_with_imports`], but a file counts as empty unless `is_chosen` accepts its path.
pub(crate) fn read_chosen(
    path: &Path,
    workspace: &Path,
    mut is_chosen: impl FnMut(&Path) -> bool,
) -> Result<Vec<(bool, BazelrcLine)>, String> {
    let mut read = |path: &Path| {
        let text = if is_chosen(path) { read_text(path) } else { Ok(String::new()) };
        let text = text.map_err(|why| format!("{} {why}", path.display()))?;
        let is_in_workspace = path.canonicalize().is_ok_and(|it| it.starts_with(workspace));
        Ok::<_, String>(bazelrc_lines(&text).into_iter().rev().map(move |it| (is_in_workspace, it)))
    };
    let mut pending: Vec<_> = read(path)?.collect();
    let mut lines = Vec::new();
    let mut files = 1;
    while let Some((is_in_workspace, line)) = pending.pop() {
        let (("import" | "try-import", [name]) | ("try-import-if-bazel-version", [_, name])) =
            (&*line.command, &*line.words)
        else {
            lines.push((is_in_workspace, line));
            continue;
        };
        files += 1;
        if files > MAX_FILES {
            return Err(format!(
                "{} imports more than {MAX_FILES} files, or itself",
                path.display()
            ));
        }
        let imported = workspace.join(name.trim_start_matches("%workspace%/"));
        // Only regular files are imported, because reading a pipe or a terminal might never end.
        if imported.exists() && !imported.is_file() {
            continue;
        }
        match read(&imported) {
            Ok(imported) => pending.extend(imported),
            Err(what) if line.command == "import" => return Err(what),
            Err(_) => {}
        }
    }
    Ok(lines)
}

fn read_text(path: &Path) -> Result<String, String> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)) {
        Err(error) => Err(format!("cannot be read: {error}")),
        Ok(len) if len as u64 > MAX_FILE_BYTES => Err("is larger than the limit of 1 MiB".into()),
        Ok(_) => Ok(bbb_textfile::decode(&bytes)),
    }
}

/// The options of a build.
#[derive(Debug, Default)]
pub struct BazelOptions {
    values: BTreeMap<String, Vec<String>>,
    config: Option<String>,
    /// The configs that are expanded already, so that a cycle ends. `None` stands for the lines
    /// without a config.
    applied: BTreeSet<Option<String>>,
}

impl BazelOptions {
    /// The options that name a server: those without `--config`, and then those of each config in
    /// the order of the lines.
    pub fn with_servers(lines: &[BazelrcLine]) -> impl Iterator<Item = Self> {
        let has_server = |options: &Self| {
            options.last("remote_executor").or(options.last("remote_cache")).is_some()
        };
        let names_server =
            |line: &&BazelrcLine| line.words.iter().any(|word| word.starts_with("--remote_"));
        let configs = lines.iter().filter(names_server).filter_map(|line| line.config.clone());
        let mut seen = BTreeSet::new();
        let configs = configs.filter(move |it| seen.insert(it.clone())).take(MAX_CONFIGS);
        let candidates = std::iter::once(None).chain(configs.map(Some));
        candidates.map(move |config| Self::with(lines, config)).filter(has_server)
    }

    /// The options without `--config`, and those with each config that the lines define.
    pub fn of_each_config(lines: &[BazelrcLine]) -> Vec<Self> {
        let configs = lines.iter().map(|line| line.config.clone()).chain([None]);
        let configs = BTreeSet::from_iter(configs).into_iter().take(MAX_CONFIGS);
        configs.map(|config| Self::with(lines, config)).collect()
    }

    /// The options that one line sets itself.
    pub fn of_line(line: &BazelrcLine) -> Self {
        let mut options = Self::default();
        options.add(&line.words, &[]);
        options
    }

    /// The `--config` for which these options were computed; `None` for a build without one.
    pub fn config(&self) -> Option<&str> {
        self.config.as_deref()
    }

    /// Applies the lines without a config, then those of `config`.
    pub fn with(lines: &[BazelrcLine], config: Option<String>) -> Self {
        let mut options = Self { config: config.clone(), ..Self::default() };
        options.apply(lines, None);
        options.apply(lines, config);
        options
    }

    /// Applies the lines of a config once. Those for a more specific command come later.
    fn apply(&mut self, lines: &[BazelrcLine], config: Option<String>) {
        if self.applied.len() >= MAX_APPLIED_CONFIGS || !self.applied.insert(config.clone()) {
            return;
        }
        for command in ["always", "common", "build", "test"] {
            for line in lines.iter().filter(|it| it.config == config && it.command == command) {
                self.add(&line.words, lines);
            }
        }
    }

    /// A `--config` is expanded in its place, so later options override it.
    fn add(&mut self, words: &[String], lines: &[BazelrcLine]) {
        for (name, value) in options_in(words) {
            if name == "config" {
                self.apply(lines, Some(value.to_owned()));
            } else {
                self.values.entry(name.to_owned()).or_default().push(value.to_owned());
            }
        }
    }

    /// All values of an option that can be repeated.
    pub fn all(&self, name: &str) -> &[String] {
        self.values.get(name).map_or(&[], Vec::as_slice)
    }

    /// An option's effective value, which is the last. An empty value turns the option off.
    pub fn last(&self, name: &str) -> Option<&str> {
        self.all(name).last().map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Whether an option has a value, under its `name` or under the name without `experimental_`
    /// that later versions of Bazel give it.
    pub fn is_set(&self, name: &str) -> bool {
        self.last(name).or_else(|| self.last(name.strip_prefix("experimental_")?)).is_some()
    }

    /// The option that speeds up a distant client, unless it is set already, to either value.
    pub fn missing_compression(&self) -> Option<&'static str> {
        (!self.is_set("experimental_remote_cache_compression"))
            .then_some("--remote_cache_compression  # Before Bazel 7, remove this line.")
    }

    /// The option with which build events wait 70 seconds for a node, unless their retries are set
    /// already. By default, a build ends with exit code 38 after 9 seconds. The option for the
    /// number of retries has no name that Bazel 7 knows and Bazel 9 takes without a warning.
    pub fn missing_event_patience(&self) -> Option<&'static str> {
        let is_set = |name| self.is_set(&format!("experimental_build_event_upload_{name}"));
        (!is_set("max_retries") && !is_set("retry_minimum_delay")).then_some(
            "--experimental_build_event_upload_retry_minimum_delay=8s  # Before Bazel 6, remove this line.",
        )
    }

    /// Whether the option `name` has the address of `server`.
    pub(crate) fn names(&self, name: &str, server: &str) -> bool {
        let [own, server] = [self.last(name), Some(server)].map(|it| Address::of_bazel_flag(it?));
        own.zip(server).is_some_and(|(own, server)| own.is_same(&server))
    }

    /// Whether a boolean option is set to true.
    pub fn is_on(&self, name: &str) -> bool {
        self.last(name).is_some_and(|value| ["true", "yes", "1"].contains(&value))
    }
}

/// The first word of a line, such as `build` or `test:ci`.
pub(crate) fn line_start(command: &str, config: Option<&str>) -> String {
    config.map_or(command.to_owned(), |config| format!("{command}:{config}"))
}

/// The names and values of the options among the words of a line.
pub(crate) fn options_in(words: &[String]) -> Vec<(&str, &str)> {
    let mut options = Vec::new();
    let mut words = words.iter().peekable();
    while let Some(word) = words.next() {
        let Some(option) = word.strip_prefix("--").or((word == "-j").then_some("jobs")) else {
            continue;
        };
        let (name, value) = match (option.split_once('='), option.strip_prefix("no")) {
            (Some(pair), _) => pair,
            (None, Some(name)) => (name, "false"),
            (None, None) => {
                (option, words.next_if(|next| !next.starts_with('-')).map_or("true", |it| it))
            }
        };
        let synonym = SYNONYMS.iter().find(|(other, _)| *other == name);
        options.push((synonym.map_or(name, |(_, usual)| usual), value));
    }
    options
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_import_for_some_versions_counts_as_try_import(
            condition in r"(<=?|>=?|==|!=|~)[0-9]\.[0-9]\.[0-9]",
            name in "[a-z]{1,8}",
        ) {
            let folder = tempfile::tempdir().unwrap();
            let import = format!("try-import-if-bazel-version {condition} %workspace%");
            let path = folder.path().join(".bazelrc");
            std::fs::write(&path, format!("{import}/{name}\n{import}/absent.rc")).unwrap();
            std::fs::write(folder.path().join(name), "build --jobs=2").unwrap();
            prop_assert_eq!(read_bazelrc(&path), Ok(bazelrc_lines("build --jobs=2")));
        }
    }

    #[test]
    fn the_server_is_found_after_many_other_remote_options() {
        let text = "build:slow --remote_timeout=600\n".repeat(500)
            + "build:ci --remote_cache=grpc://cache";
        let options = BazelOptions::with_servers(&bazelrc_lines(&text)).next().unwrap();
        assert_eq!(options.config(), Some("ci"));
        assert_eq!(options.last("remote_cache"), Some("grpc://cache"));
    }
}
