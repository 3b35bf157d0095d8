//! The lines for a person's `.bazelrc` that `init` and `login` write
//! (docs/adr/0126-a-build-outlives-its-cache.md, docs/adr/0153-our-lines-name-every-server.md).

use std::collections::BTreeSet;

use bbb_textfile::BazelrcLine;

use crate::{
    bazelrc::{BazelOptions, DOWNLOADER, PROXY_FLAGS, line_start},
    setup::starlark::quoted,
};

/// The last flag is in an invocation policy, because only there Bazel 7 ignores an unknown flag.
const OPTIONAL_CACHE: &str = r#"
# A build passes without the cache.
build --remote_download_outputs=all --remote_local_fallback --grpc_keepalive_time=10s
# Bazel accepts only one such line in all its files. Before Bazel 7, remove it.
startup --invocation_policy='flag_policies { flag_name: "incompatible_remote_local_fallback_for_remote_cache" set_value { flag_value: "true" behavior: ALLOW_OVERRIDES } }'
"#;

/// `setup` does not write this, because CI shares the workspace's lines.
const EVENTS_IN_BACKGROUND: &str = "--bes_upload_mode=fully_async  # Remove this in CI, where the machine may end before the upload.";

const NO_CLUSTER: &str = "
# With --config=no-cluster, Bazel works alone.
build:no-cluster --remote_executor= --remote_cache= --experimental_remote_downloader= --bes_backend= --bes_results_url=
";

/// What a client may do on a cluster, and how it gets there.
#[derive(Debug)]
pub struct BazelLines {
    /// `grpc://HOST:PORT` or `grpcs://HOST:PORT`.
    pub server: String,
    /// The URL of the web UI, without a slash at the end.
    pub web_ui: Option<String>,
    /// Whether the cluster runs the client's actions.
    pub executes: bool,
    /// Whether the client may store results of its own.
    pub uploads: bool,
    /// Whether the client may send build events.
    pub sends_events: bool,
    /// Whether the machine may end right after the build.
    pub is_ci_job: bool,
    /// The value of `--jobs`.
    pub jobs: usize,
    /// The options for the credential and for TLS, one for each line.
    pub connection: Vec<String>,
}

impl BazelLines {
    /// The lines, without the tuning that the user's `own_lines` have chosen.
    pub fn text(&self, own_lines: &[BazelrcLine]) -> String {
        // Bazel's default of five retries does not outlast a short fault of the bucket. But with
        // only a cache, each action would wait for them before it runs locally.
        let (retries, fallback) = if self.executes { (15, "") } else { (2, OPTIONAL_CACHE) };
        let own = BazelOptions::with(own_lines, None);
        let servers = self.servers(&own).into_iter();
        let mut options = Vec::from_iter(servers.map(|(flag, value)| format!("--{flag}={value}")));
        options.push(format!("--jobs={}", self.jobs));
        options.push("--incompatible_strict_action_env".to_owned());
        if !own.is_set("remote_retries") {
            options.push(format!("--remote_retries={retries}"));
        }
        // Without pings, a call to a machine that is cut off would wait for ever.
        if self.executes && !own.is_set("grpc_keepalive_time") {
            options.push("--grpc_keepalive_time=30s".to_owned());
        }
        if self.sends_events {
            options.extend(self.events(&own));
        }
        options.extend(own.missing_compression().map(str::to_owned));
        // A local action has the same key as on a worker, but not its tools.
        if !self.uploads || self.executes && !own.is_set("remote_upload_local_results") {
            options.push("--noremote_upload_local_results".to_owned());
        }
        options.extend(self.connection.iter().cloned());
        format!("build {}\n{fallback}{NO_CLUSTER}", options.join("\nbuild "))
    }

    /// Lines that replace the other servers of the `workspace`'s configs, and of commands such as
    /// `test`. Bazel applies those after [`Self::text`], and would send its headers there.
    pub fn overrides(&self, workspace: &[BazelrcLine]) -> String {
        let mut lines = BTreeSet::new();
        for line in workspace {
            let command = match (&*line.command, &line.config) {
                // These commands do not read the lines for `build`, so they have no header.
                ("query" | "mod" | "sync", _) | ("always" | "common" | "build", None) => continue,
                ("always" | "common", _) => "build",
                (command, _) => command,
            };
            let start = quoted(&line_start(command, line.config.as_deref()));
            let own = BazelOptions::of_line(line);
            for (flag, value) in self.servers(&own) {
                if own.last(flag).is_some() && !own.names(flag, value) {
                    lines.insert(format!("{start} --{flag}={value}\n"));
                }
            }
        }
        if lines.is_empty() {
            return String::new();
        }
        let lines = String::from_iter(lines);
        format!("\n# Otherwise the workspace's other servers would get the credential.\n{lines}")
    }

    /// Each flag that says where Bazel connects to, with its value. If one kept the value of an
    /// earlier line, that service would get the credential, and the cluster would lack its blobs.
    fn servers(&self, own: &BazelOptions) -> Vec<(&'static str, &str)> {
        let server_if = |is_used| if is_used { &*self.server } else { "" };
        let mut flags = vec![
            ("remote_executor", server_if(self.executes)),
            ("remote_cache", &self.server),
            ("bes_backend", server_if(self.sends_events)),
            // Nodes refuse internal origins by default, so only the user turns this on.
            (DOWNLOADER, server_if(own.names(DOWNLOADER, &self.server))),
        ];
        // A proxy cannot read TLS, and an empty value keeps Bazel from using any HTTP cache.
        if self.server.starts_with("grpc://") {
            flags.extend(PROXY_FLAGS.map(|flag| (flag, "")));
        }
        flags
    }

    fn events(&self, own: &BazelOptions) -> Vec<String> {
        let results = self.web_ui.iter().map(|url| format!("--bes_results_url={url}/i/"));
        let mut options = Vec::from_iter(results);
        // With only a cache, no build fails with its events, and the next command would wait for
        // them.
        if self.executes {
            options.extend(own.missing_event_patience().map(str::to_owned));
        }
        if !self.is_ci_job && !own.is_set("bes_upload_mode") {
            options.push(EVENTS_IN_BACKGROUND.to_owned());
        }
        options
    }
}

#[cfg(test)]
mod tests {
    use bbb_textfile::bazelrc_lines;

    use super::*;
    use crate::bazelrc::SERVER_FLAGS;

    const SERVER: &str = "grpc://ours:1";

    /// The servers and proxies of `bazel test` with each config, if our lines follow `own`.
    fn destinations(own: &str, has_all_permissions: bool) -> BTreeSet<(&'static str, String)> {
        let lines = BazelLines {
            server: SERVER.into(),
            web_ui: None,
            executes: has_all_permissions,
            uploads: false,
            sends_events: has_all_permissions,
            is_ci_job: false,
            jobs: 1,
            connection: Vec::new(),
        };
        let parsed = bazelrc_lines(own);
        let all = format!("{own}\n{}{}", lines.text(&parsed), lines.overrides(&parsed));
        let mut found = BTreeSet::new();
        for options in BazelOptions::of_each_config(&bazelrc_lines(&all)) {
            for flag in SERVER_FLAGS.into_iter().chain(PROXY_FLAGS) {
                found.extend(options.last(flag).map(|value| (flag, value.to_owned())));
            }
        }
        found
    }

    #[test]
    fn no_other_server_remains() {
        let synonyms = ["remote_downloader", "remote_http_cache", "remote_cache_proxy"];
        for flag in SERVER_FLAGS.into_iter().chain(PROXY_FLAGS).chain(synonyms) {
            for start in ["common", "build", "test", "common:ci", "build:ci", "test:ci"] {
                for has_all_permissions in [false, true] {
                    let own = format!("{start} --{flag}=grpc://old");
                    let found = destinations(&own, has_all_permissions);
                    assert_eq!(found, destinations("", has_all_permissions), "{own}");
                }
            }
        }
    }

    #[test]
    fn the_cluster_downloads_only_if_the_user_has_chosen_that() {
        let downloader = (DOWNLOADER, SERVER.to_owned());
        assert!(!destinations("", true).contains(&downloader));
        for start in ["common", "build:ci"] {
            let own = format!("{start} --{DOWNLOADER}={SERVER}");
            assert!(destinations(&own, true).contains(&downloader), "{own}");
        }
    }
}
