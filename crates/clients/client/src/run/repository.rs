//! Makes the git folders of a runner, and the manifest from which its worker completes them.
//!
//! Each repository is a partial clone whose remote is the runner's port to the cluster. So the
//! worker sees when git asks for an object that was not sent, and fails the call.

use std::{collections::HashMap, fmt::Write as _, fs};

use bbb_git::{Entry, Exception, MANIFEST_FILE, ObjectFormat, Repository, SentFile, mode};
use bbb_platform::run::CLUSTER_PORT;

use super::{
    CHECKOUT,
    git::Checkout,
    history::History,
    listing::{ListedRepository, Listing, Tracked, is_below},
    scan::{ScannedFiles, in_parallel},
};

/// With more changed files, git compares all files instead of those that it is told.
const MAX_NAMED_PATHS: usize = 64;

/// The settings that decide whether git takes a file for changed.
const SENT_SETTINGS: [&str; 6] = [
    "core.autocrlf",
    "core.eol",
    "core.filemode",
    "core.symlinks",
    "core.sparsecheckout",
    "core.sparsecheckoutcone",
];

/// Files of the git folder that are sent as they are.
const SPARSE_PATTERNS: &str = "info/sparse-checkout";
const LOCAL_ATTRIBUTES: &str = "info/attributes";

/// Prints the pointer of LFS for its stdin, so that git can compare a file without `git-lfs`.
const LFS_CLEAN: &str = r#"file=$(mktemp) && trap 'rm -f "$file"' EXIT && cat >"$file" &&
version='version https://git-lfs.github.com/spec/v1' &&
if [ ! -s "$file" ] || [ "$(head -c 42 "$file" | tr -d '\000')" = "$version" ]; then cat "$file"
else printf '%s\noid sha256:%.64s\nsize %d\n' "$version" "$(sha256sum <"$file")" "$(wc -c <"$file")"; fi"#;

/// The files to add to the input root, by their paths there.
pub(super) fn git_files(
    checkout: &Checkout,
    listing: &Listing,
    files: &ScannedFiles<'_>,
) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
    let describe = |listed: &ListedRepository| {
        let checkout = listed.submodule.as_ref().unwrap_or(checkout);
        let settings = checkout.git(&["config", "--list", "-z"])?;
        let history = History::of(checkout)?;
        let exceptions = exceptions(checkout, listed, listing, files)?;
        let lacks_blob = |Exception { entry, file }: &&Exception| {
            *file != SentFile::Same && entry.mode != mode::SUBMODULE && !entry.flags.skips_worktree
        };
        let changed = exceptions
            .iter()
            .filter(lacks_blob)
            .map(|exception| exception.entry.object.to_string());
        let changed = Vec::from_iter(changed);
        let settings = settings.text()?;
        let has_fetched = is_partial_clone(&settings) && history.fetch_changes();
        let mut sent = history.files(listed, &changed, &listing.withheld, has_fetched)?;
        let config = config(checkout, &settings, history.abbreviation());
        sent.push(("config".to_owned(), config.into()));
        for (folder, name) in
            [(&checkout.git_folder, SPARSE_PATTERNS), (&checkout.common_folder, LOCAL_ATTRIBUTES)]
        {
            sent.extend(fs::read(folder.join(name)).ok().map(|bytes| (name.to_owned(), bytes)));
        }
        let path = format!("{CHECKOUT}/{}", listed.prefix).trim_end_matches('/').to_owned();
        sent.iter_mut().for_each(|(name, _)| *name = format!("{path}/.git/{name}"));
        let is_sent = |sent_path: &&String| {
            !is_below(&listing.withheld, &format!("{}{sent_path}", listed.prefix))
        };
        let untracked = listed.untracked.iter().filter(is_sent).cloned().collect();
        Ok((Repository { path, format: checkout.format, untracked, exceptions }, sent))
    };
    let (manifest, sent): (Vec<_>, Vec<_>) =
        in_parallel(&listing.repositories, describe)?.into_iter().unzip();
    let manifest = (MANIFEST_FILE.to_owned(), serde_json::to_vec(&manifest)?);
    Ok(sent.into_iter().flatten().chain([manifest]).collect())
}

/// The entries of the index that the sent files do not imply.
fn exceptions(
    checkout: &Checkout,
    listed: &ListedRepository,
    listing: &Listing,
    files: &ScannedFiles<'_>,
) -> anyhow::Result<Vec<Exception>> {
    let mut exceptions = Vec::new();
    // The positions of those whose file only git can judge.
    let mut different = HashMap::new();
    for tracked in listed.tracked() {
        let Tracked { path, mode, object, mut flags } = tracked?;
        let in_checkout = [&listed.prefix, path].concat();
        let file = match files.as_git_entry(&in_checkout) {
            Some(sent) if sent == (mode, object) && flags.are_usual() => continue,
            Some((_, blob)) if blob == object => SentFile::Same,
            Some(_) if flags.are_usual() => {
                different.insert(path, exceptions.len());
                SentFile::Converted
            }
            _ => SentFile::Other,
        };
        flags.skips_worktree |= is_below(&listing.withheld, &in_checkout);
        let entry = Entry { path: path.to_owned(), mode, object, flags };
        exceptions.push(Exception { entry, file });
    }
    if !different.is_empty() {
        let mut diff =
            vec!["--literal-pathspecs", "-c", "diff.autoRefreshIndex=true", "diff", "-z"];
        diff.extend(["--name-status", "--no-renames", "--ignore-submodules", "--"]);
        diff.extend(different.keys().filter(|_| different.len() <= MAX_NAMED_PATHS));
        let changes = checkout.git(&diff)?.text()?;
        for [status, path] in Vec::from_iter(changes.split('\0')).as_chunks().0 {
            if let Some(index) = different.get(path) {
                exceptions[*index].file = SentFile::Other;
                exceptions[*index].entry.flags.intends_to_add = *status == "A";
            }
        }
    }
    Ok(exceptions)
}

/// The runner's `.git/config`, from the output of `git config --list -z` here. It has no address
/// but that of `origin`, because an address may hold a password.
fn config(checkout: &Checkout, settings: &str, abbreviation: Option<usize>) -> String {
    let mut config = String::new();
    let mut set = |key: &str, value: &str| config.extend(config_lines(key, value));
    // With version 0, the libraries that know no partial clones ignore the extension.
    let is_sha256 = checkout.format == ObjectFormat::Sha256;
    set("core.repositoryformatversion", if is_sha256 { "1" } else { "0" });
    set("extensions.partialclone", &format!("git://127.0.0.1:{CLUSTER_PORT}/"));
    if is_sha256 {
        set("extensions.objectformat", "sha256");
    }
    set("gc.auto", "0");
    set("maintenance.auto", "false");
    abbreviation.inspect(|digits| set("core.abbrev", &digits.to_string()));
    checkout.repository.as_ref().inspect(|url| set("remote.origin.url", url));
    let branch = checkout.head.as_deref().and_then(|head| head.strip_prefix("refs/heads/"));
    for setting in settings.split_terminator('\0') {
        let (key, value) = setting.split_once('\n').unwrap_or((setting, "true"));
        match split_key(key) {
            _ if SENT_SETTINGS.contains(&key) => set(key, value),
            Some(("remote", Some(name), "fetch")) if !name.contains(':') => set(key, value),
            Some(("branch", name, "remote" | "merge"))
                if name == branch && !value.contains(':') =>
            {
                set(key, value);
            }
            Some(("submodule", Some(_), "active" | "ignore")) => set(key, value),
            Some(("submodule", Some(_), "url")) => set(key, "."),
            Some(("filter", Some("lfs"), "clean")) => set(key, LFS_CLEAN),
            _ => {}
        }
    }
    config
}

/// Whether the output of `git config --list -z` names a remote that has absent objects.
fn is_partial_clone(settings: &str) -> bool {
    let mut keys = settings.split('\0').filter_map(|setting| split_key(setting.lines().next()?));
    keys.any(|key| matches!(key, ("remote", _, "promisor") | ("extensions", None, "partialclone")))
}

/// The section, the subsection and the name.
fn split_key(key: &str) -> Option<(&str, Option<&str>, &str)> {
    let (start, name) = key.rsplit_once('.')?;
    Some(start.split_once('.').map_or((start, None, name), |(of, sub)| (of, Some(sub), name)))
}

fn config_lines(key: &str, value: &str) -> Option<String> {
    let quoted = |text: &str| {
        format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
    };
    let (section, subsection, name) = split_key(key)?;
    let mut lines = format!("[{section}");
    lines.extend(subsection.map(|subsection| format!(" {}", quoted(subsection))));
    writeln!(lines, "]\n\t{name} = {}", quoted(value)).ok()?;
    Some(lines)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]
        #[test]
        fn git_reads_a_setting_as_it_was_listed(name in "[ -~é]{1,12}", value in "[ -~é\n]{0,12}") {
            let key = format!("branch.{name}.merge");
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write(&file, config_lines(&key, &value).unwrap()).unwrap();
            let listed = Command::new("git").args(["config", "-z", "--list", "--file"]).arg(file.path()).output();
            prop_assert_eq!(String::from_utf8(listed.unwrap().stdout).unwrap(), format!("{key}\n{value}\0"));
        }
    }
}
