//! The lines for a person's `.bazelrc` that `init` and `login` write
//! (docs/adr/0126-a-build-outlives-its-cache.md).

use bbb_textfile::BazelrcLine;

use crate::bazelrc::BazelOptions;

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
        let server = &self.server;
        // Bazel's default of five retries does not outlast a short fault of the bucket. But with
        // only a cache, each action would wait for them before it runs locally.
        let (executor, retries, fallback) =
            if self.executes { (&**server, 15, "") } else { ("", 2, OPTIONAL_CACHE) };
        let mut options = vec![
            // Both are set, or Bazel would combine one with another service that an earlier line
            // names, and the executor would lack the inputs.
            format!("--remote_executor={executor}"),
            format!("--remote_cache={server}"),
            format!("--jobs={}", self.jobs),
            "--incompatible_strict_action_env".to_owned(),
        ];
        let own = BazelOptions::with(own_lines, None);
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

    fn events(&self, own: &BazelOptions) -> Vec<String> {
        let mut options = vec![format!("--bes_backend={}", self.server)];
        options.extend(self.web_ui.iter().map(|url| format!("--bes_results_url={url}/i/")));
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
