//! The startup summary: the node's configuration, its addresses and how to use it.
//!
//! It never contains the value of the required header.

mod actions;

use std::net::SocketAddr;

use bbb_access::INVITE_COMMAND;
use bbb_bucket::GUARANTEED_LIFETIME_WITH_LIMIT;
use bbb_flags::{BucketFlags, ClusterFlags, Settings, WebUiMode, format_duration};
use bbb_health::open_ports::{open_executor_warning, unreachable_port_warning};
use bbb_platform::decimal::format_bytes;

pub(crate) use actions::WorkerCapabilities;
pub(crate) use actions::{FUSE_REMEDY, OOM_GROUP_REMEDY, sandbox_remedy};

/// The last line of an unoptimized build's summary.
const DEBUG_BUILD: &str = "this is a debug build: good for trying out, but not for measuring; \
    cargo run --release and cargo install give the optimized one";

/// Lines for the terminal or the log, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    /// Informational lines.
    pub(crate) lines: Vec<String>,
    /// Warnings about unsafe or unusable settings.
    pub(crate) warnings: Vec<Warning>,
}

/// A line for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Warning {
    pub(crate) id: &'static str,
    pub(crate) text: String,
}

/// The addresses that a node actually bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BoundAddresses {
    /// The TCP address.
    pub(crate) port: SocketAddr,
    /// The gossip address, in a cluster.
    pub(crate) gossip: Option<SocketAddr>,
}

/// Builds the startup summary. `capabilities` is set if the node runs actions.
pub(crate) fn summary(
    settings: &Settings,
    bound: BoundAddresses,
    capabilities: Option<&WorkerCapabilities>,
) -> Summary {
    let slots = settings.worker_slots;
    let mut lines = first_lines(settings, "node");
    lines.extend(settings.bucket.as_ref().map(bucket_line));
    lines.extend(capabilities.into_iter().flat_map(|capabilities| capabilities.lines(settings)));
    let cluster = settings.cluster.as_ref().zip(bound.gossip);
    lines.extend(cluster.map(|(cluster, gossip)| cluster_line(cluster, gossip, bound.port)));
    lines.push(client_line(settings, bound.port));
    lines.extend(invitation_line(settings, bound.port));
    if slots == 0 {
        lines.push(format!(
            "to run actions here too, start it with --worker_slots={} (this machine has {} cores)",
            settings.cores, settings.cores
        ));
    }
    lines.extend(web_ui_line(settings, bound.port));
    lines.extend(last_lines(settings));
    let mut warnings = Vec::new();
    if let Some(text) = open_executor_warning(settings, bound.port) {
        warnings.push(Warning { id: "open_port", text });
    }
    if let Some((cluster, _)) = cluster
        && let Some(text) = unreachable_port_warning(cluster, bound.port)
    {
        warnings.push(Warning { id: "unreachable_port", text });
    }
    Summary { lines, warnings }
}

/// The startup summary of the subcommand `worker`.
pub(crate) fn of_external_worker(
    settings: &Settings,
    server: &str,
    capabilities: &WorkerCapabilities,
) -> Summary {
    let mut lines = first_lines(settings, "worker");
    lines.extend(capabilities.lines(settings));
    lines.push(format!("takes its actions from {server}, and listens nowhere"));
    lines.extend(last_lines(settings));
    // A node warns through its health finding instead.
    let warning = capabilities.namespace_refusal.as_ref().map(|refusal| Warning {
        id: "no_sandbox",
        text: format!("actions run without a sandbox: {}. {}", refusal.cause, refusal.remedy),
    });
    Summary { lines, warnings: Vec::from_iter(warning) }
}

fn first_lines(settings: &Settings, role: &str) -> Vec<String> {
    let slots = settings.worker_slots;
    let work = match slots {
        0 => "runs no actions".to_owned(),
        _ if settings.has_auto_slots => {
            "runs as many actions at a time as the machine bears".to_owned()
        }
        1 => "runs 1 action at a time".to_owned(),
        slots => format!("runs {slots} actions at a time"),
    };
    vec![
        format!("buildbuildbuild {}, {role} {}: {work}", bbb_client::VERSION, settings.node_name),
        format!(
            "keeps up to {} in {}, and {} in memory",
            format_bytes(settings.cache_size_bytes),
            settings.cache_dir.display(),
            format_bytes(settings.memory_bytes)
        ),
    ]
}

fn last_lines(settings: &Settings) -> impl Iterator<Item = String> {
    settings.notes().iter().cloned().chain(cfg!(debug_assertions).then(|| DEBUG_BUILD.to_owned()))
}

/// Where clients find the node, and what they need.
fn client_line(settings: &Settings, bound: SocketAddr) -> String {
    let role = if settings.accepts_actions() { "executor" } else { "cache" };
    let header = header_option(settings, "remote_header");
    let certificate = if settings.has_client_ca() {
        " --tls_client_certificate=<signed by --tls_client_ca> --tls_client_key=<its key>"
    } else {
        ""
    };
    format!(
        "listens on {bound}; use it with: bazel build --remote_{role}={}{header}{certificate} //...",
        settings.grpc_url(bound)
    )
}

/// Bazel's `option` with the header that a client on this machine must send, if any.
fn header_option(settings: &Settings, option: &str) -> String {
    let header = settings.access.client_header().filter(|_| !settings.access.is_default());
    header.map_or(String::new(), |(name, value)| format!(" --{option}={name}=<{value}>"))
}

/// How other machines get in, on a node without any setting for access.
fn invitation_line(settings: &Settings, bound: SocketAddr) -> Option<String> {
    let is_found_by_default = bound.port() == bbb_client::DEFAULT_PORT && settings.tls.is_none();
    let server = if is_found_by_default {
        String::new()
    } else {
        format!(" --server={}", settings.grpc_url(bound))
    };
    (settings.access.is_default() && !bound.ip().is_loopback()).then(|| {
        format!("other machines need a token; make one here with: {INVITE_COMMAND}{server}")
    })
}

/// The URL of the web UI, and the Bazel flags that make a build appear there.
fn web_ui_line(settings: &Settings, bound: SocketAddr) -> Option<String> {
    let url = settings.web_ui_url(bound);
    let backend = settings.grpc_url(bound);
    let header = header_option(settings, "bes_header");
    (settings.web_ui.mode != WebUiMode::Off).then(|| {
        format!("shows builds at {url}/ if you add: --bes_backend={backend} --bes_results_url={url}/i/{header}")
    })
}

/// Which cluster the node is part of, and where others reach it.
fn cluster_line(cluster: &ClusterFlags, gossip: SocketAddr, port: SocketAddr) -> String {
    let trust = match cluster.secret_keys.len() {
        0 => "encrypted with the key in its bucket".to_owned(),
        1 => "encrypted with its key".to_owned(),
        keys => format!("encrypted with the first of its {keys} keys"),
    };
    format!(
        "part of the cluster {}, which is {trust}; other nodes reach it at {} (gossip, UDP) and {} (TCP)",
        cluster.name,
        cluster.advertised_gossip(gossip),
        cluster.advertised_port(port)
    )
}

/// The bucket and its retention.
fn bucket_line(bucket: &BucketFlags) -> String {
    // The text says "at least", because another node's longer `--expire_after` would win.
    let how_long = match (bucket.expire_after, bucket.size_bytes) {
        (age, Some(size_bytes)) => format!(
            "for at least {} after it was last written or looked up, and longer within {},",
            format_duration(age.map_or(GUARANTEED_LIFETIME_WITH_LIMIT, |age| {
                GUARANTEED_LIFETIME_WITH_LIMIT.min(age / 2)
            })),
            format_bytes(size_bytes)
        ),
        (Some(age), None) => format!(
            "for at least {} (half of --expire_after) after it was last written or looked up,",
            format_duration(age / 2)
        ),
        (None, None) => "forever".to_owned(),
    };
    let write_back =
        if bucket.write_back { "; writes are acknowledged before they are uploaded" } else { "" };
    format!("keeps everything {how_long} in the bucket {}{write_back}", bucket.location)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bbb_flags::{CommandLine, Environment, Machine};

    fn summarize(flags: &str, bound: &str) -> Summary {
        let machine = Machine {
            host_name: "builder".to_owned(),
            name_suffix: "0f3a".to_owned(),
            memory_bytes: 16 << 30,
            cores: 4,
            ..Machine::default()
        };
        let line = format!("node --cache_dir=/var/cache/b --cache_size=12.5GiB {flags}");
        let defaults = Environment::from([("BBB_LISTEN".to_owned(), "10.1.2.3".to_owned())]);
        let parsed = bbb_flags::parse_in(line.split_whitespace().map(Into::into), &defaults);
        let Ok(CommandLine::Run(flags)) = parsed else { panic!("{parsed:?}") };
        let gossip = flags.bucket.as_ref().map(|_| "10.1.2.3:7946".parse().unwrap());
        let bound = BoundAddresses { port: bound.parse().unwrap(), gossip };
        summary(&Settings::resolve(&flags, &machine).unwrap(), bound, None)
    }

    #[test]
    fn a_cache_says_how_it_can_run_actions() {
        let Summary { lines, warnings } = summarize("", "10.1.2.3:1234");
        assert!(lines[0].ends_with("node builder-0f3a: runs no actions"), "{lines:?}");
        assert_eq!(lines[1], "keeps up to 12.5 GiB in /var/cache/b, and 2 GiB in memory");
        assert!(lines[2].contains("--remote_cache=grpc://10.1.2.3:1234 //..."), "{lines:?}");
        let invite = "make one here with: buildbuildbuild token create dev/NAME --invitation";
        assert!(lines[3].ends_with(invite), "{lines:?}");
        assert!(lines[4].contains("--worker_slots=4"), "{lines:?}");
        assert_eq!(lines.last().unwrap().contains("not for measuring"), cfg!(debug_assertions));
        assert!(warnings.is_empty());
    }

    #[test]
    fn an_open_executor_warns_unless_it_is_on_loopback() {
        let closed = summarize("--worker_slots=4", "10.1.2.3:80");
        assert!(
            closed.lines[3].ends_with("--invitation --server=grpc://10.1.2.3:80"),
            "{closed:?}"
        );
        assert!(closed.warnings.is_empty());
        let flags = "--worker_slots=4 --allow_anyone";
        let open = summarize(flags, "10.1.2.3:1234");
        assert!(open.lines[0].ends_with("runs 4 actions at a time"), "{open:?}");
        assert!(open.lines[2].contains("--remote_executor=grpc://10.1.2.3:1234"), "{open:?}");
        assert!(open.warnings[0].text.contains("10.1.2.3:1234 can run commands"), "{open:?}");
        assert!(summarize(flags, "127.0.0.1:1234").warnings.is_empty());
        assert!(summarize(flags, "[::1]:1234").warnings.is_empty());
        assert_eq!(summarize(flags, "0.0.0.0:1234").warnings.len(), 1);
    }

    #[test]
    fn a_required_header_is_named_but_not_shown() {
        let summary =
            summarize("--worker_slots=1 --required_header=X-Key=topsecret", "10.1.2.3:1234");
        assert!(summary.lines[2].contains("--remote_header=x-key=<the value of"), "{summary:?}");
        assert!(summary.warnings.is_empty());
        assert!(!format!("{summary:?}").contains("topsecret"));
    }

    #[test]
    fn listening_everywhere_gives_an_address_that_clients_can_use() {
        let summary = summarize("--listen=0.0.0.0", "0.0.0.0:80");
        // The fake machine has no private address.
        assert!(summary.lines[2].contains("grpc://127.0.0.1:80"), "{summary:?}");
        let v6 = summarize("--listen=::1", "[::1]:80");
        assert!(v6.lines[2].contains("grpc://[::1]:80"), "{v6:?}");
    }

    #[test]
    fn tls_sets_the_scheme_and_client_certificates_count_as_authentication() {
        let tls = "--worker_slots=1 --tls_cert=c --tls_key=k";
        let open = summarize(tls, "10.1.2.3:1234");
        assert!(open.lines[2].contains("=grpcs://10.1.2.3:1234 //..."), "{open:?}");
        assert!(open.lines[3].ends_with("--server=grpcs://10.1.2.3:1234"), "{open:?}");
        let guarded = summarize(&format!("{tls} --tls_client_ca=a"), "10.1.2.3:1234");
        assert!(guarded.lines[2].contains("--tls_client_certificate=<signed by"), "{guarded:?}");
        assert!(guarded.warnings.is_empty() && !format!("{guarded:?}").contains("token"));
    }

    #[test]
    fn promises_half_of_expire_after() {
        let flags = "--bucket=builds --expire_after=30d --advertise_host=192.0.2.1";
        let Summary { lines, .. } = summarize(flags, "10.1.2.3:1234");
        assert!(lines[2].contains("for at least 15d (half of --expire_after)"), "{lines:?}");
    }

    const KEY: &str = "K3yR0XbW9Zq7LmT2vNs8JdYc5HfPa1Ge4uQw6Ei";

    #[test]
    fn shows_cluster_name_addresses_and_key_state() {
        let cluster = "--bucket=builds --advertise_host=192.0.2.1";
        let plain = summarize(cluster, "10.1.2.3:1234");
        let line = "part of the cluster default_cluster, which is encrypted with the key in its bucket; other nodes \
                    reach it at 192.0.2.1:7946 (gossip, UDP) and 192.0.2.1:1234 (TCP)";
        assert_eq!(plain.lines[3], line);
        assert!(plain.lines[4].contains("--remote_executor=grpc://"), "{plain:?}");
        let sealed = summarize(&format!("{cluster} --secret_key={KEY}"), "10.1.2.3:1234");
        assert!(sealed.lines[3].contains("which is encrypted with its key;"), "{sealed:?}");
        assert!(plain.warnings.is_empty() && sealed.warnings.is_empty(), "{sealed:?}");
        assert!(!format!("{sealed:?}").contains(KEY));
        let unreachable = summarize(cluster, "127.0.0.1:1234");
        assert!(
            unreachable.warnings[0].text.starts_with("this node advertises 192.0.2.1:1234, but"),
            "{unreachable:?}"
        );
    }
}
