//! Finds the servers that Bazel would use in the current folder, and the headers that it would send
//! them. Client commands use these when `--server` is absent.
//!
//! A cloned repository can name any server and import any file. So the lines of files in the
//! workspace are kept apart from the user's other lines, and a header is found only for a server
//! that its own group of lines names.

use std::{
    env,
    path::{Path, PathBuf},
};

use bbb_textfile::BazelrcLine;
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::{
    address::Address,
    bazelrc::{BazelOptions, SERVER_FLAGS, read_with_imports},
};

/// Bazel takes the nearest folder with one of these files for the workspace.
const WORKSPACE_FILES: [&str; 4] = ["MODULE.bazel", "REPO.bazel", "WORKSPACE.bazel", "WORKSPACE"];
const HEADER_FLAGS: [&str; 4] =
    ["remote_header", "remote_cache_header", "remote_exec_header", "bes_header"];

/// The lines of the files that Bazel reads when it is started in a folder.
#[derive(Default)]
pub(crate) struct Workspace {
    root: PathBuf,
    /// Whether the folder has one of [`WORKSPACE_FILES`].
    pub(crate) has_workspace_file: bool,
    /// All lines, in Bazel's order.
    lines: Vec<BazelrcLine>,
    /// The lines of files outside the workspace.
    user_lines: Vec<BazelrcLine>,
    /// The lines of files in the workspace.
    workspace_lines: Vec<BazelrcLine>,
    /// Why a file was left out.
    pub(crate) problem: Option<String>,
}

/// Headers that a client may send beside the stored credentials.
#[derive(Debug)]
pub(crate) struct ExtraHeaders {
    /// Who sends them, as the start of a sentence.
    pub(crate) source: String,
    pub(crate) headers: HeaderMap,
}

impl Workspace {
    pub(crate) fn here() -> Self {
        let home = env::var_os("HOME").map(|home| Path::new(&home).join(".bazelrc"));
        Self::around(&env::current_dir().unwrap_or_default(), home)
    }

    /// `folder` has no symbolic link in its path.
    pub(crate) fn around(folder: &Path, home_file: Option<PathBuf>) -> Self {
        let marked = root_around(folder);
        let root = marked.unwrap_or(folder);
        let mut files = vec![PathBuf::from("/etc/bazel.bazelrc"), root.join(".bazelrc")];
        files.extend(home_file);
        files.dedup();
        let mut all =
            Self { root: root.to_owned(), has_workspace_file: marked.is_some(), ..Self::default() };
        for file in files.iter().filter(|file| file.is_file()) {
            let read = read_with_imports(file, root);
            for (is_inside, line) in read.map_err(|why| all.problem = Some(why)).unwrap_or_default()
            {
                let group = if is_inside { &mut all.workspace_lines } else { &mut all.user_lines };
                group.push(line.clone());
                all.lines.push(line);
            }
        }
        all
    }

    /// The server of a build without `--config`.
    pub(crate) fn default_server(&self) -> Option<Address> {
        servers(&BazelOptions::with(&self.lines, None)).next()
    }

    /// The server that executes the actions of a build without `--config`.
    pub(crate) fn default_executor(&self) -> Option<Address> {
        Address::of_bazel_flag(BazelOptions::with(&self.lines, None).last("remote_executor")?)
    }

    /// The different servers of builds with one `--config`.
    pub(crate) fn servers_of_configs(&self) -> Vec<Address> {
        let mut all = Vec::<Address>::new();
        for options in BazelOptions::of_each_config(&self.lines) {
            all.extend(
                servers(&options).next().filter(|new| !all.iter().any(|it| it.is_same(new))),
            );
        }
        all
    }

    /// Whether a flag, with any `--config`, has Bazel connect to a server that `is_meant` accepts.
    pub(crate) fn names_server(&self, is_meant: impl Fn(&Address) -> bool) -> bool {
        let variants = BazelOptions::of_each_config(&self.lines);
        variants.iter().flat_map(servers).any(|it| is_meant(&it))
    }

    /// The headers for a server that the user has not named.
    pub(crate) fn headers_for_inferred(&self, server: &Address) -> Vec<ExtraHeaders> {
        let is_meant = |targets: &[Address]| targets.iter().any(|it| it.is_same(server));
        let groups = [&self.user_lines, &self.workspace_lines];
        let variants = groups.iter().flat_map(|lines| BazelOptions::of_each_config(lines));
        headers(&Vec::from_iter(variants), is_meant)
    }

    /// The headers for a server that the user has named: those for any port of its host, or all if
    /// no file names a server. Headers meant for a TLS server are never returned for a server
    /// without TLS.
    pub(crate) fn headers_for_explicit(&self, server: &Address) -> Vec<ExtraHeaders> {
        let variants = BazelOptions::of_each_config(&self.lines);
        let names_none =
            variants.iter().all(|it| SERVER_FLAGS.iter().all(|flag| it.last(flag).is_none()));
        let is_this = |it: &Address| it.host == server.host && (server.is_tls || !it.is_tls);
        headers(&variants, |targets| names_none || targets.iter().any(is_this))
    }

    /// The `--tls_certificate` for a server.
    pub(crate) fn certificate_for(&self, server: &Address) -> Option<PathBuf> {
        let variants = BazelOptions::of_each_config(&self.lines);
        let mut meant = variants.iter().filter(|it| servers(it).any(|it| it.is_same(server)));
        let path = meant.find_map(|it| it.last("tls_certificate")).filter(|_| server.is_tls)?;
        Some(self.root.join(path.trim_start_matches("%workspace%/")))
    }
}

/// The root of the workspace that `folder` is in.
pub(crate) fn root_around(folder: &Path) -> Option<&Path> {
    folder.ancestors().find(|folder| WORKSPACE_FILES.iter().any(|it| folder.join(it).is_file()))
}

fn servers(options: &BazelOptions) -> impl Iterator<Item = Address> {
    SERVER_FLAGS.iter().filter_map(|flag| Address::of_bazel_flag(options.last(flag)?))
}

/// The distinct header sets in `variants`. A flag counts only if `is_meant` accepts the servers to
/// which Bazel would send its headers.
fn headers(variants: &[BazelOptions], is_meant: impl Fn(&[Address]) -> bool) -> Vec<ExtraHeaders> {
    let mut all = Vec::<ExtraHeaders>::new();
    for options in variants {
        let [cache, executor] = ["remote_cache", "remote_executor"].map(|it| options.last(it));
        for flag in HEADER_FLAGS {
            let targets = match flag {
                "bes_header" => [options.last("bes_backend"), None],
                "remote_cache_header" => [cache.or(executor), None],
                "remote_exec_header" => [executor, None],
                _ => [cache, executor],
            };
            let targets: Vec<_> =
                targets.into_iter().flatten().filter_map(Address::of_bazel_flag).collect();
            let headers: HeaderMap = options.all(flag).iter().filter_map(|it| parse(it)).collect();
            let is_new = !headers.is_empty() && all.iter().all(|it| it.headers != headers);
            if is_new && is_meant(&targets) {
                let with =
                    options.config().map(|it| format!(" with --config={it}")).unwrap_or_default();
                let source = format!("A build{with} that sends the --{flag} of .bazelrc");
                all.push(ExtraHeaders { source, headers });
            }
        }
    }
    all
}

fn parse(header: &str) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = header.split_once('=')?;
    Some((name.parse().ok()?, value.parse().ok()?))
}

#[cfg(test)]
impl Workspace {
    /// A workspace with this `.bazelrc`, beside the user's file `../home`.
    pub(crate) fn of_texts(bazelrc: &str, home: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path().canonicalize().unwrap();
        std::fs::create_dir_all(folder.join("checkout/below")).unwrap();
        std::os::unix::fs::symlink("../home", folder.join("checkout/link")).unwrap();
        let files = [("checkout/WORKSPACE", ""), ("checkout/.bazelrc", bazelrc), ("home", home)];
        for (name, text) in files {
            std::fs::write(folder.join(name), text).unwrap();
        }
        Self::around(&folder.join("checkout/below"), Some(folder.join("home")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(all: &[ExtraHeaders]) -> String {
        all.iter().flat_map(|it| it.headers.values()).map(|it| it.to_str().unwrap()).collect()
    }

    #[test]
    fn a_named_server_gets_only_the_headers_that_bazel_sends_to_its_host() {
        let key = "build --remote_header=k=1\n";
        let configs = "build:a --remote_cache=grpcs://other --remote_header=k=2\n\
                       build:b --remote_executor=grpcs://NODE:1 --config=c\nbuild:c --remote_header=k=3";
        for (text, is_tls, expected) in [
            (key.to_owned(), false, "1"),
            (format!("{key}build --remote_cache=grpc://node:1"), false, "1"),
            (format!("{key}build --remote_cache=node:1"), false, ""),
            (format!("{key}build --remote_cache=grpcs://other"), true, ""),
            (format!("{key}{configs}"), true, "13"),
            ("build --remote_cache=node --bes_backend=other --bes_header=k=4".to_owned(), true, ""),
        ] {
            let server = Address { host: "node".into(), port: 2, is_tls };
            let headers = Workspace::of_texts(&text, "").headers_for_explicit(&server);
            assert_eq!(values(&headers), expected, "{text}");
        }
    }

    #[test]
    fn a_repository_cannot_lead_the_headers_of_the_user_to_its_server() {
        let server = "build --remote_cache=node\n";
        let key = "build --remote_header=k=1\n";
        let company = "build:company --remote_cache=other --remote_header=k=2";
        for (bazelrc, home, expected) in [
            (format!("{server}{key}"), String::new(), "1"),
            (server.to_owned(), format!("{server}{key}"), "1"),
            (server.to_owned(), key.to_owned(), ""),
            (format!("import %workspace%/../home\n{server}"), key.to_owned(), ""),
            (format!("import link\n{server}"), key.to_owned(), ""),
            (format!("build --config=company\n{server}"), company.to_owned(), ""),
            (format!("build --remote_cache=node:444\n{key}"), String::new(), ""),
            (key.to_owned(), String::new(), ""),
        ] {
            let node = Address::of_bazel_flag("node").unwrap();
            let headers = Workspace::of_texts(&bazelrc, &home).headers_for_inferred(&node);
            assert_eq!(values(&headers), expected, "{bazelrc} {home}");
        }
    }
}
