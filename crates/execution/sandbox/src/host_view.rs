//! Decides which parts of the host's `/etc` and `/opt` actions see, and finds the folders with
//! secrets in what they see (ADR 152). Other programs keep passwords in both, often readable by
//! all.
//!
//! This runs in the node, because the launcher's user namespace hides the owners of files.
//! `launcher::template` makes the mounts and the copies.

use std::collections::VecDeque;
use std::fs::{self, DirEntry};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::hidden::{FileVersion, versioned};
use crate::{Config, TOOL_FOLDERS};

const ETC: &str = "/etc";
const OPT: &str = "/opt";

/// What programs need of `/etc` on Debian, Fedora, SUSE, Arch, Alpine and NixOS. A name may have
/// one `*`. Nothing here is a usual place for a password, a token or a private key.
const NEEDED_IN_ETC: [&str; 7] = [
    // The loader, and the links that choose among programs.
    "ld.so.cache ld.so.conf ld.so.conf.d ld-musl-* alternatives static",
    // The C library.
    "hosts resolv.conf nsswitch.conf host.conf gai.conf networks protocols services rpc \
     localtime timezone locale.alias locale.conf mtab shells",
    // The name of the distribution.
    "*-release debian_version dpkg/origins",
    // CA certificates and the settings of TLS libraries.
    "ssl/certs ssl/cert.pem ssl/ca-bundle.pem ssl/*.cnf ca-certificates/extracted pki/ca-trust \
     pki/java pki/tls/certs pki/tls/cert.pem pki/tls/*.cnf pki/tls/openssl.d crypto-policies gnutls",
    // Fonts, file types and documents.
    "fonts terminfo mime.types magic papersize paperspecs groff texmf xml sgml ImageMagick-* \
     matplotlibrc",
    // Compilers and runtimes.
    "clang* java java-* jvm maven/m2.conf maven/logging python2* python3* perl/Net perl/XML R \
     php.ini php.d php/*/cli php/*/mods-available php*/php.ini php*/conf.d \
     ocamlfind.conf* mono dotnet julia",
    // Other tools of builds and tests.
    "chromium.d mke2fs.conf OpenCL vulkan",
];

/// Left out even if [`Config::extra_system_folders`] has all of `/etc`. Actions have accounts of
/// their own, and those that have uid 0 on the host could read the rest.
const NEVER_OF_ETC: [&str; 5] = ["passwd", "group", "shadow*", "gshadow*", "ssh"];

/// Hidden for the same reason, if an extra folder contains them.
const PRIVATE_KEYS: [&str; 2] = ["/etc/ssl/private", "/etc/pki/tls/private"];

/// These often link to a file that actions do not see, so actions get the content of that file.
/// They also change without a change of `/etc`.
const RESOLVER_FILES: [&str; 3] = ["/etc/resolv.conf", "/etc/hosts", "/etc/nsswitch.conf"];

/// How many levels of `/opt` are checked for their owner, as in `/opt/PROVIDER/PACKAGE`.
const OWNER_DEPTH: usize = 2;

/// The bounds of the search for [`Config::is_secret_folder`], below each folder that is shown.
const SEARCH_DEPTH: usize = 2;
const MAX_SEARCHED_FOLDERS: usize = 10_000;

/// Of `/usr`, only this belongs to the operator.
const USR_LOCAL: &str = "/usr/local";

/// Each is a mount that every action copies.
const MAX_PARTS_AROUND_MOUNTS: usize = 256;

/// A change that shows in no watched path is noticed after this time.
const MAX_AGE: Duration = Duration::from_secs(10);

/// The paths of the host that actions see at one time.
#[derive(Debug)]
pub(crate) struct HostView {
    /// To be mounted in this order, except for symlinks, which stay symlinks.
    pub(crate) mounted: Vec<PathBuf>,
    /// Files of `/etc`. A copy, unlike a mount, costs an action nothing.
    pub(crate) copied: Vec<PathBuf>,
    /// The folders of private keys, and those that [`Config::is_secret_folder`] has recognized.
    pub(crate) secret_folders: Vec<PathBuf>,
    /// Those of `mounted` that are tools, and that overlays can show.
    pub(crate) tools: Vec<PathBuf>,
    /// The versions of `mounted` and `copied`.
    versions: Vec<Option<FileVersion>>,
    /// Checked before each action.
    watched: Vec<(PathBuf, Option<FileVersion>)>,
    listed_at: Instant,
}

impl HostView {
    /// Lists what actions see of `system_folders`, which end with the extra folders of `config`.
    pub(crate) fn list(system_folders: &[PathBuf], config: &Config) -> Self {
        let etc = Path::new(ETC);
        let opt = Path::new(OPT);
        // Before the listing, so that no change is missed.
        let watched = [ETC, OPT].iter().chain(&RESOLVER_FILES).map(|path| versioned(path.as_ref()));
        let watched = watched.collect();
        let extra = &config.extra_system_folders;
        let is_whole = |folder: &Path| extra.iter().any(|path| path == folder);
        let of_etc = if is_whole(etc) { all_of_etc(etc) } else { needed_of_etc(etc) };
        let (copied, mut parts): (Vec<_>, _) = of_etc.into_iter().partition(|path| is_copied(path));
        let is_opt_in_parts = !is_whole(opt) && !opt.is_symlink();
        if is_opt_in_parts {
            // A mount of all `/opt` would show running actions whatever is added later.
            let all = || entries(opt).iter().map(DirEntry::path).collect();
            parts.extend(owned_by_root(opt, OWNER_DEPTH).unwrap_or_else(all));
        }
        // An extra folder may be named through a symlink in `/opt`, whose target is not shown.
        let targets = extra.iter().filter(|path| path.starts_with(opt));
        let targets = targets.filter_map(|path| fs::canonicalize(path).ok());
        parts.extend(targets.filter(|real| real.starts_with(opt) && !extra.contains(real)));
        let searched = parts.iter().chain(extra).map(PathBuf::as_path).chain([USR_LOCAL.as_ref()]);
        let secret_folders = find_secret_folders(searched, config);
        let is_in_parts = |folder: &&PathBuf| *folder == etc || (*folder == opt && is_opt_in_parts);
        parts.extend(system_folders.iter().filter(|folder| !is_in_parts(folder)).cloned());
        let tools = if config.watches_tools && config.overlays {
            add_tool_parts(&mut parts)
        } else {
            Vec::new()
        };
        let mut versions = Vec::from_iter(parts.iter().map(|path| FileVersion::of_mount(path)));
        versions.extend(copied.iter().map(|path| FileVersion::of(path)));
        let listed_at = Instant::now();
        Self { mounted: parts, copied, secret_folders, tools, versions, watched, listed_at }
    }

    /// Whether the host should be listed again.
    pub(crate) fn may_be_outdated(&self) -> bool {
        self.listed_at.elapsed() > MAX_AGE
            || self.watched.iter().any(|(path, listed)| FileVersion::of(path) != *listed)
    }

    /// Whether a launcher that was started with this view shows what `other` has.
    pub(crate) fn shows_same(&self, other: &Self) -> bool {
        self.mounted == other.mounted
            && self.copied == other.copied
            && self.secret_folders == other.secret_folders
            && self.versions == other.versions
    }
}

/// Whether `path` is in one of the [`TOOL_FOLDERS`].
pub(crate) fn is_tool(path: &Path) -> bool {
    TOOL_FOLDERS.iter().any(|folder| path.starts_with(folder))
}

/// Returns those of `mounted` that are tools. An overlay cannot show a folder with a mount below
/// it, so the parts of such a folder are added to `mounted`, and returned in its place.
fn add_tool_parts(mounted: &mut Vec<PathBuf>) -> Vec<PathBuf> {
    let table = fs::read("/proc/self/mountinfo").unwrap_or_default();
    let mount_points: Vec<_> = crate::launcher::mount_points(&table).collect();
    let has_mount =
        |path: &Path| mount_points.iter().any(|point| point.starts_with(path) && point != path);
    let (mut waiting, mut tools): (VecDeque<_>, VecDeque<_>) =
        mounted.iter().filter(|path| is_tool(path)).cloned().partition(|path| has_mount(path));
    let mut room = MAX_PARTS_AROUND_MOUNTS;
    while let Some(folder) = waiting.pop_front() {
        let is_folder = |entry: &DirEntry| entry.file_type().is_ok_and(|kind| kind.is_dir());
        for part in entries(&folder).into_iter().filter(is_folder).map(|entry| entry.path()) {
            if has_mount(&part) {
                waiting.push_back(part);
            } else if room > 0 {
                room -= 1;
                mounted.push(part.clone());
                tools.push_back(part);
            }
        }
    }
    tools.into()
}

fn needed_of_etc(etc: &Path) -> Vec<PathBuf> {
    matching(etc, &Vec::from_iter(NEEDED_IN_ETC.iter().flat_map(|line| line.split(' '))))
}

fn all_of_etc(etc: &Path) -> Vec<PathBuf> {
    let is_shown = |entry: &DirEntry| !NEVER_OF_ETC.iter().any(|pattern| matches(pattern, entry));
    entries(etc).into_iter().filter(is_shown).map(|entry| entry.path()).collect()
}

/// The paths below `folder` that match one of the relative `patterns`.
fn matching(folder: &Path, patterns: &[&str]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in entries(folder) {
        let split = patterns.iter().map(|pattern| pattern.split_once('/').unwrap_or((pattern, "")));
        let rests = split.filter(|(name, _)| matches(name, &entry)).map(|(_, rest)| rest);
        let rests = Vec::from_iter(rests);
        if rests.contains(&"") {
            found.push(entry.path());
        } else if !rests.is_empty() {
            found.extend(matching(&entry.path(), &rests));
        }
    }
    found
}

fn matches(pattern: &str, entry: &DirEntry) -> bool {
    let name = entry.file_name();
    let name = name.as_encoded_bytes();
    match pattern.split_once('*') {
        Some((start, end)) => {
            name.strip_prefix(start.as_bytes()).is_some_and(|rest| rest.ends_with(end.as_bytes()))
        }
        None => name == pattern.as_bytes(),
    }
}

fn is_copied(path: &Path) -> bool {
    let is_resolver_file = RESOLVER_FILES.iter().any(|file| path == Path::new(file));
    path.is_file() && (is_resolver_file || !path.is_symlink())
}

/// The paths that cover what root owns of `folder`, whose entries are checked to `depth` levels.
/// `None` if root owns all of those.
fn owned_by_root(folder: &Path, depth: usize) -> Option<Vec<PathBuf>> {
    let mut owned = Vec::new();
    let mut owns_all = true;
    for entry in entries(folder) {
        let Some(found) = entry.metadata().ok().filter(|found| found.uid() == 0) else {
            owns_all = false;
            continue;
        };
        if found.is_dir()
            && depth > 1
            && let Some(parts) = owned_by_root(&entry.path(), depth - 1)
        {
            owns_all = false;
            owned.extend(parts);
        } else {
            owned.push(entry.path());
        }
    }
    (!owns_all).then_some(owned)
}

/// Looks in and below `shown`, and at the folders of the files that `config` hides.
fn find_secret_folders<'a>(shown: impl Iterator<Item = &'a Path>, config: &Config) -> Vec<PathBuf> {
    let hidden =
        config.hidden.iter().flat_map(|path| [std::path::absolute(path), path.canonicalize()]);
    let parents = hidden.filter_map(|path| Some(path.ok()?.parent()?.to_owned()));
    let below = shown.filter(|path| !path.is_symlink()).flat_map(nearest_folders);
    let found = below.chain(parents).filter(|folder| (config.is_secret_folder)(folder));
    found.chain(PRIVATE_KEYS.map(PathBuf::from).into_iter().filter(|path| path.is_dir())).collect()
}

/// `top` and the folders below it, within the bounds of the search.
fn nearest_folders(top: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut waiting = VecDeque::from([(top.to_owned(), 0)]);
    while let Some((folder, depth)) = waiting.pop_front() {
        if depth < SEARCH_DEPTH {
            let is_folder = |entry: &DirEntry| entry.file_type().is_ok_and(|kind| kind.is_dir());
            let room = MAX_SEARCHED_FOLDERS.saturating_sub(found.len() + waiting.len());
            let children = fs::read_dir(&folder).into_iter().flatten().flatten();
            waiting.extend(
                children.filter(is_folder).take(room).map(|child| (child.path(), depth + 1)),
            );
        }
        found.push(folder);
    }
    found
}

/// Sorted by name. None if `folder` cannot be listed.
fn entries(folder: &Path) -> Vec<DirEntry> {
    let mut entries = Vec::from_iter(fs::read_dir(folder).into_iter().flatten().flatten());
    entries.sort_by_cached_key(DirEntry::file_name);
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_what_other_distributions_need_and_none_of_their_secrets() {
        let needed = "alpine-release ca-certificates/extracted ld-musl-x86_64.path os-release \
            php/8.2/cli php/php.ini php83/conf.d pki/ca-trust pki/tls/certs pki/tls/openssl.cnf \
            python3.13 ssl/cert.pem";
        let secret = "apk/repositories environment gitconfig maven/settings.xml npmrc \
            perl/CPAN/Config.pm php/8.2/fpm/pool.d/www.conf php83/php-fpm.d/www.conf pip.conf \
            pki/entitlement/1-key.pem pki/tls/private/key profile.d/proxy.sh ssl/key.pem \
            ssl/private/key yum.repos.d/own.repo";
        let etc = tempfile::tempdir().unwrap();
        let paths = |names: &str| Vec::from_iter(names.split(' ').map(|it| etc.path().join(it)));
        for path in [paths(needed), paths(secret)].concat() {
            fs::create_dir_all(path).unwrap();
        }
        assert_eq!(needed_of_etc(etc.path()), paths(needed));
    }
}
