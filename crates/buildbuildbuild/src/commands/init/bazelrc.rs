//! The lines for each developer's `.bazelrc` that `init` writes
//! (docs/adr/0126-a-build-outlives-its-cache.md).

use std::path::Path;

use super::{
    clients::{CLIENT_CERTIFICATE, Clients},
    quoted,
};

/// The last flag is in an invocation policy, because only there Bazel 7 ignores an unknown flag.
const OPTIONAL_CACHE: &str = r#"
# A build passes without the cache.
build --remote_download_outputs=all --remote_local_fallback --grpc_keepalive_time=10s
# Bazel accepts only one such line in all its files. Before Bazel 7, remove it.
startup --invocation_policy='flag_policies { flag_name: "incompatible_remote_local_fallback_for_remote_cache" set_value { flag_value: "true" behavior: ALLOW_OVERRIDES } }'
"#;

/// Bazel's default ends a build with exit code 38 if the node is away for 9 seconds. Bazel
/// 9 calls this name deprecated, but Bazel 7 knows no other.
const EVENT_RETRIES: &str = "experimental_build_event_upload_max_retries";

/// `setup` does not write this, because CI shares the workspace's lines.
const EVENTS_IN_BACKGROUND: &str = "--bes_upload_mode=fully_async  # Remove this in CI, where the machine may end before the upload.";

const NO_CLUSTER: &str = "
# With --config=no-cluster, Bazel works alone.
build:no-cluster --remote_executor= --remote_cache= --experimental_remote_downloader= --bes_backend= --bes_results_url=
";

/// With a policy file, the required header is for administrators, and developers get `token`.
pub(super) fn lines(clients: &Clients<'_>, token: Option<&str>) -> String {
    let settings = clients.settings;
    let server = clients.server();
    // Bazel's default of five retries does not outlast a short fault of the bucket. But with only a
    // cache, each action would wait for them before it runs locally.
    let (role, retries, fallback) = if settings.accepts_actions() {
        ("executor", 15, "")
    } else {
        ("cache", 2, OPTIONAL_CACHE)
    };
    let mut options = vec![
        format!("--remote_{role}={server}"),
        format!("--jobs={}", (2 * settings.worker_slots).max(50)),
        "--incompatible_strict_action_env".to_owned(),
        format!("--bes_backend={server}"),
        format!("--bes_results_url={}/i/", clients.web_ui()),
    ];
    let workspace = bbb_client::read_bazelrc(Path::new(".bazelrc")).unwrap_or_default();
    let own = bbb_client::BazelOptions::with(&workspace, None);
    if !own.is_set("remote_retries") {
        options.push(format!("--remote_retries={retries}"));
    }
    // With only a cache, no build fails with its events, and the next command would wait for them.
    if settings.accepts_actions() && !own.is_set(EVENT_RETRIES) {
        options.push(format!("--{EVENT_RETRIES}=8  # Before Bazel 6, remove this line."));
    }
    if !own.is_set("bes_upload_mode") {
        options.push(EVENTS_IN_BACKGROUND.to_owned());
    }
    options.extend(own.missing_for_long_links().map(str::to_owned));
    if token.is_some() {
        options.push("--noremote_upload_local_results".to_owned());
    }
    let header = match (&settings.access.policy, settings.access.header()) {
        (Some(_), _) => Some(format!("{}={}", bbb_access::TOKEN_HEADER, token.unwrap_or("TOKEN"))),
        (None, header) => header.map(|header| format!("{}={}", header.name, header.value)),
    };
    if let Some(header) = header {
        let header = shlex::try_quote(&header).unwrap_or_default();
        options.push(format!("--remote_header={header}"));
        options.push(format!("--bes_header={header}  # Bazel 4: remove all --bes_ lines"));
    }
    if settings.has_client_ca() {
        options.push(CLIENT_CERTIFICATE.to_owned());
    }
    options.extend(
        clients.private_ca.iter().map(|ca| format!("--tls_certificate={}", quoted(&ca.path))),
    );
    let private_ca = if settings.tls.is_some() && clients.private_ca.is_none() {
        "# With a private CA: build --tls_certificate=FILE\n"
    } else {
        ""
    };
    format!("build {}\n{private_ca}{fallback}{NO_CLUSTER}", options.join("\nbuild "))
}
