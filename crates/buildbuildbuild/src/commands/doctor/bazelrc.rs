//! The checks of `doctor` for a client's `.bazelrc` against the settings of this node.

use std::{cmp::Reverse, path::Path};

use bbb_client::{BazelOptions, read_bazelrc};
use bbb_flags::{Settings, read_text};
use bbb_textfile::BazelrcLine;
use reqwest::Url;

use super::finding::Check;

/// The releases of Bazel that have chunking, but not the fix for
/// <https://github.com/bazelbuild/bazel/issues/29544>.
const TRUNCATING_VERSIONS: [&str; 2] = ["8.7.0", "9.1.0"];

pub(super) fn check(mut check: Check<'_>, path: &Path, settings: &Settings) {
    let lines = match read_bazelrc(path) {
        Ok(lines) => lines,
        Err(what) => return check.error(what, "Nothing of it is checked.", "Correct the path."),
    };
    let options = options_for_this_cluster(&lines, settings);
    let Some(server) = server_of(&options) else {
        return check.error(
            format!("{} sets neither --remote_executor nor --remote_cache", path.display()),
            "Bazel does not use the node.",
            format!("Add: build --remote_cache={}", settings.grpc_url(settings.listen)),
        );
    };
    check.ok(format!("Bazel{} uses {}", with_config(&options), without_login(server)));
    for flag in ["remote_executor", "remote_cache", "bes_backend"] {
        if let Some(url) = options.last(flag) {
            check_url(&mut check, flag, &without_login(url), settings);
        }
    }
    check_credentials(&mut check, &options, settings);
    check_execution(&mut check, &options, settings);
    for line in &lines {
        check_image_config(&mut check, line, &lines);
    }
    if let Some(version) = truncating_version(&options, path) {
        check.error(
            format!("Bazel {version} has --experimental_remote_cache_chunking and --disk_cache"),
            "A build can succeed with a large output that is cut to one chunk.",
            "Use Bazel 8.8.0, 9.1.1 or later, or remove one of the two flags.",
        );
    }
    if !options.is_on("incompatible_strict_action_env") {
        check.warning(
            "--incompatible_strict_action_env is not set",
            "Before Bazel 9, users with different PATHs share no cached results.",
            "Add: build --incompatible_strict_action_env",
        );
    }
    if options.last("bes_backend").is_some() && options.last("bes_results_url").is_none() {
        check.warning(
            "--bes_backend is set without --bes_results_url",
            "Bazel prints no link to the build's page.",
            format!("Add: build --bes_results_url={}/i/", settings.web_ui_url(settings.listen)),
        );
    }
}

/// A file may also have configs for other servers. The clearest sign of this cluster decides: its
/// address, then the lines of `setup bazel --image`, then its port. Among equals, the first counts.
fn options_for_this_cluster(lines: &[BazelrcLine], settings: &Settings) -> BazelOptions {
    let own = Url::parse(&settings.grpc_url(settings.listen)).ok();
    let public = settings.web_ui.public_url.as_deref().and_then(parse_url);
    let generated = Vec::from_iter(lines.iter().filter_map(|it| image_platform(it, lines)));
    let signs = |options: &BazelOptions| {
        let url = server_of(options).and_then(parse_url)?;
        let is_at =
            |it: &Option<Url>| it.as_ref().is_some_and(|it| it.host_str() == url.host_str());
        let has_port = url.port_or_known_default() == Some(settings.listen.port());
        let is_generated = generated.iter().any(|&(name, _)| options.config() == Some(name));
        Some((is_at(&own) && has_port, is_at(&public), is_generated, has_port))
    };
    BazelOptions::with_servers(lines).min_by_key(|it| Reverse(signs(it))).unwrap_or_default()
}

fn server_of(options: &BazelOptions) -> Option<&str> {
    options.last("remote_executor").or_else(|| options.last("remote_cache"))
}

/// Without a scheme, Bazel uses TLS.
fn parse_url(text: &str) -> Option<Url> {
    let scheme = if text.contains("://") { "" } else { "grpcs://" };
    Url::parse(&format!("{scheme}{text}")).ok()
}

/// A password must not be printed.
fn without_login(url: &str) -> String {
    let Some((login, host)) = url.rsplit_once('@') else { return url.into() };
    login.split_once("://").map_or_else(|| host.into(), |(scheme, _)| format!("{scheme}://{host}"))
}

/// Checks the scheme and the port of a server URL. Another port gets only a warning and no TLS
/// check, because it may belong to a load balancer that terminates TLS.
fn check_url(check: &mut Check<'_>, flag: &str, text: &str, settings: &Settings) {
    let fix = format!("Use --{flag}={}", settings.grpc_url(settings.listen));
    let is_served = |url: &Url| match url.scheme() {
        "http" | "https" => flag == "remote_cache",
        scheme => ["grpc", "grpcs"].contains(&scheme),
    };
    let Some(url) = parse_url(text).filter(is_served) else {
        return check.error(
            format!("--{flag}={text} is no gRPC address"),
            "Bazel does not reach the node.",
            fix,
        );
    };
    if url.port_or_known_default() != Some(settings.listen.port()) {
        let what = format!("--{flag}={text} names another port than this node's");
        check.warning(what, "Bazel does not reach the node, unless a load balancer is there.", fix);
    } else if url.scheme().ends_with('s') != settings.tls.is_some() {
        let (bazel, node) =
            if settings.tls.is_some() { ("without", "needs it") } else { ("with", "has none") };
        check.error(
            format!("--{flag}={text} connects {bazel} TLS, and the node {node}"),
            "Every call fails.",
            fix,
        );
    }
}

fn check_credentials(check: &mut Check<'_>, options: &BazelOptions, settings: &Settings) {
    if settings.has_client_ca() && options.last("tls_client_certificate").is_none() {
        check.error(
            "the node needs a client certificate, and none is set",
            "Every call fails.",
            "Add: build --tls_client_certificate=FILE --tls_client_key=FILE",
        );
    }
    let access = &settings.access;
    // With `--policy` the headers are not checked, because only a running node knows which tokens
    // are valid.
    let Some(header) = access.header().filter(|_| access.policy.is_none()) else { return };
    let name = &header.name;
    // A credential helper supplies headers that are not in the file.
    if options.last("credential_helper").is_some() {
        return;
    }
    let sends = |flag: &str, valid: &[bbb_flags::RequiredHeader]| {
        let mut sent = options.all(flag).iter().filter_map(|header| header.split_once('='));
        sent.any(|(name, value)| {
            valid.iter().any(|it| it.name.eq_ignore_ascii_case(name) && it.value == value)
        })
    };
    let may_read = |flag| {
        access.anonymous_reads || sends(flag, &access.readers) || sends(flag, &access.writers)
    };
    let fix =
        |flag| format!("Add: build --{flag}={name}=VALUE, with the value of --required_header.");
    if !may_read("remote_header") {
        check.error(
            format!("the header {name} is missing or wrong"),
            "Every call fails.",
            fix("remote_header"),
        );
    } else if !sends("remote_header", &access.writers) && options.last("remote_executor").is_some()
    {
        let what = "--remote_executor is set, but the client may only read";
        check.error(
            what,
            "No action runs.",
            "Use --remote_cache, or the value of --required_header.",
        );
    }
    if options.last("bes_backend").is_some() && !may_read("bes_header") {
        let consequence = "From Bazel 5 on, build events are refused, which fails the build.";
        check.warning(format!("--bes_header lacks {name}"), consequence, fix("bes_header"));
    }
}

fn check_execution(check: &mut Check<'_>, options: &BazelOptions, settings: &Settings) {
    if options.last("remote_executor").is_none() {
        return;
    }
    if !settings.accepts_actions() {
        let what = "--remote_executor is set, but the node has no slots and no cluster";
        check.error(
            what,
            "No action runs.",
            "Use --remote_cache, or start the node with --worker_slots.",
        );
    } else if options.last("jobs").is_none() {
        check.warning(
            "--jobs is not set",
            "Bazel runs only as many actions at once as its own machine has cores.",
            "Add: build --jobs=N, with about twice the slots of the cluster.",
        );
    }
}

/// If `line` selects a platform of `setup bazel --image`, checks that its config is up to date, and
/// that no config caches local results under that platform.
fn check_image_config(check: &mut Check<'_>, line: &BazelrcLine, lines: &[BazelrcLine]) {
    let Some((name, platform)) = image_platform(line, lines) else { return };
    let consequence = "A result of a client's own tools can be cached as that of the image.";
    if lacks_cc_detection(line, lines, platform) {
        check.warning(
            format!("the C++ toolchain of --config={name} ignores CC"),
            "It passes code that a local build rejects.",
            "Run `setup bazel --image=IMAGE --write` again, with your earlier flags.",
        );
    }
    for options in BazelOptions::of_each_config(lines) {
        let upload = "remote_upload_local_results";
        let is_cached =
            options.last(upload).is_none() || options.is_on(upload) || has_disk_cache(&options);
        if is_cached && options.all("host_platform").iter().any(|it| it == platform) {
            return check.error(
                format!("Bazel{} caches local results for {platform}", with_config(&options)),
                consequence,
                "End those options with: --noremote_upload_local_results --disk_cache=",
            );
        }
    }
    // A command can give any config after that one.
    for (line, config) in lines.iter().filter_map(|it| Some((it, it.config.as_ref()?))) {
        let options = BazelOptions::of_line(line);
        if options.is_on("remote_upload_local_results") || has_disk_cache(&options) {
            check.warning(format!("`{}:{config}` caches local results for {platform} if Bazel applies it last", line.command), consequence,
format!("Remove --remote_upload_local_results and --disk_cache there, or give --config={name} last."));
        }
    }
}

/// The config and its platform, if this is the line with which `setup bazel --image` selects it.
fn image_platform<'a>(line: &'a BazelrcLine, lines: &[BazelrcLine]) -> Option<(&'a str, &'a str)> {
    let [.., host, execution] = &line.words[..] else { return None };
    let platform = host.strip_prefix("--host_platform=")?;
    let config = line.config.as_deref()?;
    let caches_nothing = |it: &[String]| it == ["--noremote_upload_local_results", "--disk_cache="];
    let is_generated = platform.ends_with(":linux")
        && execution.strip_prefix("--extra_execution_platforms=") == Some(platform)
        && (config == "remote" || following(line, lines).next().is_some_and(caches_nothing));
    is_generated.then_some((config, platform))
}

/// Whether the block of `line` has a C++ toolchain that Bazel has not detected in the image.
fn lacks_cc_detection(line: &BazelrcLine, lines: &[BazelrcLine], platform: &str) -> bool {
    let has = |start: &str| following(line, lines).flatten().any(|it| it.starts_with(start));
    let package = platform.trim_end_matches(":linux");
    has(&format!("--extra_toolchains={package}:cc")) && !has("--repo_env=BBB_DETECT_CC_IN=")
}

/// The words of the lines of the same config that come right after `line`.
fn following<'a>(
    line: &'a BazelrcLine,
    lines: &'a [BazelrcLine],
) -> impl Iterator<Item = &'a [String]> {
    let rest = lines.iter().skip_while(move |it| *it != line).skip(1);
    rest.take_while(|it| it.config == line.config).map(|it| &it.words[..])
}

fn has_disk_cache(options: &BazelOptions) -> bool {
    options.last("disk_cache").is_some_and(|folder| folder != "false")
}

fn with_config(options: &BazelOptions) -> String {
    options.config().map(|name| format!(" with --config={name}")).unwrap_or_default()
}

/// The version in the `.bazelversion` beside `bazelrc`, if that Bazel can truncate outputs with
/// these options.
fn truncating_version(options: &BazelOptions, bazelrc: &Path) -> Option<&'static str> {
    if !(has_disk_cache(options) && options.is_on("experimental_remote_cache_chunking")) {
        return None;
    }
    let text = read_text(bazelrc.with_file_name(".bazelversion")).ok()?;
    TRUNCATING_VERSIONS.into_iter().find(|version| text.lines().any(|line| line.trim() == *version))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunking_with_a_disk_cache_is_reported_only_for_affected_versions() {
        let folder = tempfile::tempdir().unwrap();
        let both = "--experimental_remote_cache_chunking --disk_cache=/cache";
        for (flags, version, expected) in [
            (both, "9.1.0\r\n", Some("9.1.0")),
            (both, "9.1.1\n", None),
            ("--experimental_remote_cache_chunking --disk_cache=", "9.1.0", None),
            ("--disk_cache=/cache", "9.1.0", None),
        ] {
            std::fs::write(folder.path().join(".bazelversion"), version).unwrap();
            let path = folder.path().join(".bazelrc");
            std::fs::write(&path, format!("build --remote_cache=grpc://node {flags}")).unwrap();
            let options = BazelOptions::with(&read_bazelrc(&path).unwrap(), None);
            let found = truncating_version(&options, &path);
            assert_eq!(found, expected, "{flags} {version}");
        }
    }
}
