//! The flags of a node, each parsed on its own. The doc comments of the fields are the text of
//! `--help`.
//!
//! A value stays text if its meaning depends on the machine or on another flag.
//! [`Settings`](super::Settings) resolves those, and refuses contradictions.

use std::time::Duration;

use bbb_assets::HostPattern;
use bbb_bucket::BucketLocation;
use bbb_build_events::SecretPattern;
use bbb_distrust::ExecRootChoice;
use bbb_grpc::execution::ReuseMode;
use bbb_membership::HostPort;
use bbb_registry::{AllowedImages, Mirror};
use bbb_sandbox::{DEFAULT_MOUNT_POINT, Mode, UNIQUE_MOUNT_POINT};
use bbb_trends::Prices;
use bbb_worker::KeepExecRoots;
use clap::Parser;
use reqwest::Url;

use super::{
    sources::Sources,
    subcommand::Subcommand,
    values::{
        self, BooleanFlag as _, LogFormat, RequiredHeader, SandboxNetwork, Slots, WebUiMode,
        WebhookUrl, choice, count, parsed,
    },
};

/// The aliases keep clap from taking one value for a repeated or an optional flag.
type Hosts = Vec<HostPort>;
type VariableNames = Vec<String>;
type Reuse = Option<ReuseMode>;

/// The flags of a node, and the subcommand.
#[derive(Clone, Debug, PartialEq, Eq, Parser)]
#[command(
    name = "buildbuildbuild",
    version = bbb_client::VERSION,
    about = "A remote build cluster for Bazel and other clients of the Remote Execution API.",
    rename_all = "snake_case",
    disable_help_subcommand = true,
    term_width = 80,
    next_line_help = true,
    after_help = "\
Example:
  buildbuildbuild --worker_slots=8 --bucket=s3://builds/main

Values:
  Write --flag=value or --flag value; one dash works like two.
  SIZE      8GiB, 8Gi, 500MB, 25% or bytes
  DURATION  300s, 5m, 1h30m, 30d
  HOST      an address, or a go-sockaddr template. To try a template:
            buildbuildbuild sockaddr '{{ GetPrivateIP }}'

Environment:
  BBB_WORKER_SLOTS, BBB_PORT, ...    any flag; repeat one as BBB_PLATFORM_2.
                                     Precedence: flag, variable, --config
  BBB_SERVER, BBB_TOKEN              the server and token of client commands
  AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_PROFILE, AWS_REGION,
  AWS_ENDPOINT_URL                   the bucket, as for the AWS tools
  GOOGLE_APPLICATION_CREDENTIALS     a gs:// bucket
  AZURE_STORAGE_ACCOUNT,
  AZURE_STORAGE_KEY                  an az:// container
  HTTPS_PROXY, HTTP_PROXY, NO_PROXY  proxies for downloads
  XDG_CACHE_HOME, HOME               the default of --cache_dir"
)]
pub struct Flags {
    /// Address on which clients are served; loopback if the template gives none [default: {{
    /// GetPrivateIP }}, and 127.0.0.1]
    #[arg(long, value_name = "HOST", help_heading = NODE)]
    pub listen: Option<String>,
    /// Port for gRPC clients, HTTP caches, the web UI and Prometheus metrics
    #[arg(long, help_heading = NODE, default_value = "1234", value_parser = values::port(0))]
    pub port: u16,
    /// Actions that this node runs at once; auto follows the load of the machine, 0 makes it a
    /// cache only [default: 0]
    #[arg(long, value_name = "N", help_heading = NODE, value_parser = values::slots)]
    pub worker_slots: Option<Slots>,
    /// Folder for the local cache and for running actions [default: under the user's cache folder]
    #[arg(long, value_name = "DIR", help_heading = NODE)]
    pub cache_dir: Option<String>,
    /// Limit for everything in --cache_dir, enforced by LRU eviction; a percentage is of the space
    /// that was free at first start [default: 50%]
    #[arg(long, value_name = "SIZE", help_heading = NODE)]
    pub cache_size: Option<String>,
    /// Limit for blobs and buffers in memory; a percentage is of the machine [default: an eighth of
    /// the machine]
    #[arg(long, value_name = "SIZE", help_heading = NODE)]
    pub memory: Option<String>,
    /// Sync the local disk before acknowledging a write, so that it survives a power loss. Matters
    /// without --bucket and with --write_back
    #[arg(long, help_heading = NODE, boolean = false)]
    pub sync_writes: bool,
    /// Action results written before this time, like 2026-03-01T14:30:00Z, are cache misses on this
    /// node; see also the subcommand distrust [default: none]
    #[arg(long, value_name = "TIME", help_heading = NODE)]
    pub distrust_results_before: Option<String>,
    /// Graceful shutdown on SIGTERM: how long running actions and uploads may finish, after up to
    /// an hour for the jobs of run
    #[arg(long, value_name = "DURATION", help_heading = NODE, default_value = "25s",
          value_parser = values::duration)]
    pub drain_timeout: Duration,
    /// Retention of the build history (recorded rows); 0 records none [default: 400d]
    #[arg(long, value_name = "DURATION", help_heading = NODE, value_parser = values::duration)]
    pub insight_keep: Option<Duration>,
    /// Prices for the costs in the web UI, such as slot_hour=0.04,gib_out=0.09 [default: none]
    #[arg(long, value_name = "PRICES", help_heading = NODE, value_parser = parsed::<Prices>)]
    pub price: Option<Prices>,
    /// File with further flags, one NAME=VALUE on each line [default: none]
    #[arg(long, value_name = "FILE", help_heading = NODE)]
    pub config: Option<String>,
    /// Check the settings, print them without secrets, and exit
    #[arg(long, help_heading = NODE, boolean = false)]
    pub print_config: bool,

    /// Storage that the cluster shares: NAME, s3://NAME/PREFIX, gs://NAME/PREFIX,
    /// az://CONTAINER/PREFIX or /FOLDER [default: none, an embedded store]
    #[arg(long, help_heading = BUCKET, value_parser = parsed::<BucketLocation>)]
    pub bucket: Option<BucketLocation>,
    /// Region of the bucket, also read from AWS_REGION or the AWS profile [default: us-east-1]
    #[arg(long, help_heading = BUCKET,
          value_parser = values::text("use a region, like us-east-1"))]
    pub region: Option<String>,
    /// URL of an S3 server other than Amazon's, also read from AWS_ENDPOINT_URL or the AWS profile.
    /// With gs:// or az://, of an emulator [default: none]
    #[arg(long, value_name = "URL", help_heading = BUCKET, value_parser = values::endpoint)]
    pub endpoint: Option<String>,
    /// Put the bucket's name in the host name instead of the path
    #[arg(long, help_heading = BUCKET, boolean = false)]
    pub virtual_hosted_style: bool,
    /// Garbage collection by age: delete unused blobs, results and logs. Each is kept for at least
    /// half of this time after it was last written or looked up [default: none, keep]
    #[arg(long, value_name = "DURATION", help_heading = BUCKET, value_parser = values::expiry)]
    pub expire_after: Option<Duration>,
    /// Garbage collection by size: delete the least recently used blobs, results and logs to keep
    /// the bucket near this size. Each is kept for at least 3h after it was last written or looked
    /// up [default: none]
    #[arg(long, value_name = "SIZE", help_heading = BUCKET, value_parser = values::bucket_size)]
    pub bucket_size: Option<u64>,
    /// Acknowledge uploads from the local disk, and in a cluster from a second node's too, and copy
    /// them to the bucket in the background, for lower write latency
    #[arg(long, help_heading = BUCKET, boolean = false)]
    pub write_back: bool,
    /// Compress blobs in the bucket with zstd
    #[arg(long, help_heading = BUCKET, boolean = true)]
    pub compress: bool,

    /// File with the key that authenticates and encrypts traffic between nodes (mTLS and gossip)
    /// [default: a key that the first node makes, and keeps in the bucket]
    #[arg(long, value_name = "FILE", help_heading = CLUSTER)]
    pub secret_key_file: Option<String>,
    /// The key itself; visible in the process list [default: none]
    #[arg(long, value_name = "KEY", help_heading = CLUSTER)]
    pub secret_key: Option<String>,
    /// Gossip addresses of other nodes [default: none]
    #[arg(long, value_name = "HOST:PORT,...", help_heading = CLUSTER,
          value_parser = values::join_list)]
    pub join: Option<Hosts>,
    /// Keep and use a member list under this key of the bucket [default: none]
    #[arg(long, value_name = "KEY", help_heading = CLUSTER,
          value_parser = values::text("use a key, like members"))]
    pub autojoin_s3: Option<String>,
    /// Announce and listen on this broadcast or multicast address; false or empty turns it off
    /// [default: port 9876 of the private IPv4 network's broadcast address]
    #[arg(long, value_name = "HOST:PORT", help_heading = CLUSTER)]
    pub autojoin_udp: Option<String>,
    /// Only nodes with the same cluster name join each other
    #[arg(long, value_name = "NAME", help_heading = CLUSTER, default_value = "default_cluster",
          value_parser = values::name)]
    pub cluster_name: String,
    /// Name of the node in results, logs and the web UI [default: the host name and a random
    /// suffix, which --cache_dir remembers]
    #[arg(long, value_name = "NAME", help_heading = CLUSTER, value_parser = values::name)]
    pub node_name: Option<String>,
    /// Address for gossip, the UDP traffic by which nodes track each other [default: {{
    /// GetPrivateIP }}]
    #[arg(long, value_name = "HOST", help_heading = CLUSTER)]
    pub bind_host: Option<String>,
    /// Port of gossip
    #[arg(long, value_name = "PORT", help_heading = CLUSTER, default_value = "7946",
          value_parser = values::port(0))]
    pub bind_port: u16,
    /// Address at which other nodes reach this one [default: {{ GetPrivateIP }}]
    #[arg(long, value_name = "HOST", help_heading = CLUSTER)]
    pub advertise_host: Option<String>,
    /// Gossip port at which other nodes reach this one [default: the bind port]
    #[arg(long, value_name = "PORT", help_heading = CLUSTER, value_parser = values::port(1))]
    pub advertise_port: Option<u16>,
    /// Availability zone of the machine; nodes read only from those of their zone, and from the
    /// bucket [default: none]
    #[arg(long, value_name = "NAME", help_heading = CLUSTER, value_parser = values::zone)]
    pub zone: Option<String>,
    /// The machine may be taken away, like a spot instance, so long actions, retries, calls of run
    /// and the shared cache prefer others
    #[arg(long, help_heading = CLUSTER, boolean = false)]
    pub preemptible: bool,

    /// File with the rules that give tokens, CI jobs, people and certificates their permissions;
    /// read again when it changes [default: none]
    #[arg(long, value_name = "FILE", help_heading = ACCESS)]
    pub policy: Option<String>,

    /// One of this many cache hits, reuses and results of persistent workers is run again, to find
    /// wrong ones; 0 for none [default: 100 with --policy, --reuse, --persistent_workers or
    /// --sandbox_cache, else 0]
    #[arg(long, value_name = "COUNT", help_heading = ACCESS,
          value_parser = count(0..=1_000_000_000))]
    pub recheck_every: Option<usize>,

    /// Serve everyone who reaches the port, without a token [default: false, so that only this
    /// machine needs none]
    #[arg(long, help_heading = ACCESS, boolean = false, hide_default_value = true)]
    pub allow_anyone: bool,
    /// Header that clients must send (bazel --remote_header=); repeat it to accept several
    /// [default: none]
    #[arg(long, value_name = "NAME=VALUE", help_heading = ACCESS, value_parser = values::header)]
    pub required_header: Vec<RequiredHeader>,
    /// Header with which clients may read but not write or execute, repeatable [default: none]
    #[arg(long, value_name = "NAME=VALUE", help_heading = ACCESS, value_parser = values::header)]
    pub read_only_header: Vec<RequiredHeader>,
    /// Clients without a valid header may read
    #[arg(long, help_heading = ACCESS, boolean = false)]
    pub anonymous_reads: bool,
    /// TLS certificate chain that the node shows to clients, PEM [default: none]
    #[arg(long, value_name = "FILE", help_heading = ACCESS)]
    pub tls_cert: Option<String>,
    /// Private key of --tls_cert, PEM [default: none]
    #[arg(long, value_name = "FILE", help_heading = ACCESS)]
    pub tls_key: Option<String>,
    /// Require mTLS: the CA that must have signed client certificates, PEM [default: none]
    #[arg(long, value_name = "FILE", help_heading = ACCESS)]
    pub tls_client_ca: Option<String>,
    /// Common name or PREFIX* of the client certificates that may write and execute; others may
    /// read. Repeatable [default: all]
    #[arg(long, value_name = "NAME", help_heading = ACCESS)]
    pub tls_writer: Vec<String>,
    /// Web UI (dashboard): auto (protected like the API), open (without the required header) or off
    #[arg(long, value_name = "MODE", help_heading = ACCESS, default_value = "auto",
          value_parser = choice(&WEB_UI_MODES))]
    pub pages: WebUiMode,
    /// Serve the web UI at this address instead of the node's port [default: none]
    #[arg(long, value_name = "IP:PORT", help_heading = ACCESS)]
    pub pages_listen: Option<String>,
    /// Address of the web UI behind a reverse proxy, for links [default: the address that was
    /// asked]
    #[arg(long, value_name = "URL", help_heading = ACCESS, value_parser = values::origin)]
    pub public_url: Option<String>,
    /// Clients may write action results; false trusts workers alone
    #[arg(long, help_heading = ACCESS, boolean = true)]
    pub client_results: bool,
    /// Host, host:port or CIDR that may be fetched from although it is not public, repeatable
    /// [default: none]
    #[arg(long, value_name = "HOST", help_heading = ACCESS, value_parser = parsed::<HostPattern>)]
    pub fetch_allow: Vec<HostPattern>,
    /// Restrict downloads to this host, repeatable [default: every public host]
    #[arg(long, value_name = "HOST", help_heading = ACCESS, value_parser = parsed::<HostPattern>)]
    pub fetch_only: Vec<HostPattern>,
    /// Restrict images to this registry or HOST/REPOSITORY, which may be private, repeatable
    /// [default: those of every public host]
    #[arg(long, value_name = "HOST", help_heading = ACCESS,
          value_parser = parsed::<AllowedImages>)]
    pub allowed_images: Vec<AllowedImages>,
    /// Refuse images that are named by a tag
    #[arg(long, help_heading = ACCESS, boolean = false)]
    pub require_image_digests: bool,

    /// Platform property that this worker offers, repeatable; an empty value removes a default
    /// [default: OSFamily and Arch of the host]
    #[arg(long, value_name = "NAME=VALUE", help_heading = ACTIONS)]
    pub platform: Vec<String>,
    /// Take only actions whose platform property Pool has this value, repeatable [default: none]
    #[arg(long, value_name = "NAME", help_heading = ACTIONS, value_parser = values::pool)]
    pub pool: Vec<String>,
    /// Where actions see their inputs: /bbb-exec-root moves the whole cache there for good, and
    /// /build keeps a new cache from that [default: what the cache has]
    #[arg(long, value_name = "PATH", help_heading = ACTIONS, value_parser = choice(&EXEC_ROOTS))]
    pub exec_root: Option<ExecRootChoice>,
    /// namespaces (refuse to run without), none, or auto (run without only on loopback). Limits on
    /// memory and CPU need cgroup v2, or cgroup v1 and root
    #[arg(long, value_name = "KIND", help_heading = ACTIONS, default_value = "auto",
          value_parser = choice(&SANDBOXES))]
    pub sandbox: Mode,
    /// Give actions the network without a platform property: bridge (with ports of their own), true
    /// (the host's network and ports) or false [default: false]
    #[arg(long, value_name = "KIND", help_heading = ACTIONS, num_args = 0..=1,
          require_equals = true, default_missing_value = "true",
          value_parser = values::sandbox_network)]
    pub sandbox_network: Option<SandboxNetwork>,
    /// Folder of the host that actions see read-only, besides the system's, repeatable [default:
    /// none]
    #[arg(long, value_name = "DIR", help_heading = ACTIONS)]
    pub sandbox_folder: Vec<String>,
    /// Like --sandbox_folder, but actions in container images see it too, repeatable [default:
    /// none]
    #[arg(long, value_name = "DIR", help_heading = ACTIONS)]
    pub image_folder: Vec<String>,
    /// Path in the sandbox whose files stay for later actions, like /tmp/zig-cache, repeatable
    /// [default: none]
    #[arg(long, value_name = "PATH", help_heading = ACTIONS)]
    pub sandbox_cache: Vec<String>,
    /// Container image of actions that name none, like docker://debian:12 [default: this machine's
    /// tools]
    #[arg(long, value_name = "IMAGE", help_heading = ACTIONS)]
    pub default_image: Option<String>,
    /// Docker's config.json with registry credentials; read again when it changes [default: none]
    #[arg(long, value_name = "FILE", help_heading = ACTIONS)]
    pub registry_config: Option<String>,
    /// Server that is asked before a registry, like docker.io=https://mirror.example.com,
    /// repeatable [default: none]
    #[arg(long, value_name = "HOST=URL", help_heading = ACTIONS,
          value_parser = parsed::<Mirror>)]
    pub registry_mirror: Vec<Mirror>,
    /// Device that actions may ask for with the platform property sandbox-device, repeatable
    /// [default: none]
    #[arg(long, value_name = "PATH", help_heading = ACTIONS)]
    pub sandbox_device: Vec<String>,
    /// Let actions create namespaces, as Chromium and bwrap do; exposes more of the kernel to them
    #[arg(long, help_heading = ACTIONS, boolean = false)]
    pub sandbox_nested_namespaces: bool,
    /// Give an action with init-dockerd=true a Docker daemon of its own; needs root, and exposes
    /// much more of the kernel to that action
    #[arg(long, help_heading = ACTIONS, boolean = false)]
    pub sandbox_containers: bool,
    /// How many compilers that speak Bazel's worker protocol keep running between actions; only for
    /// clients that trust each other
    #[arg(long, value_name = "N", help_heading = ACTIONS, default_value = "0",
          value_parser = count(0..=4_096))]
    pub persistent_workers: usize,
    /// Answer an action with an earlier result if nothing that its command read has changed: off,
    /// compare or on. With compare, every action still runs, and /cache shows what on would save
    #[arg(long, value_name = "MODE", help_heading = ACTIONS, default_value = "off",
          value_parser = choice(&REUSE_MODES))]
    pub reuse: Reuse,
    /// Fetch the inputs that a command read last time, and the others when it reads them
    #[arg(long, help_heading = ACTIONS, boolean = false)]
    pub lazy_inputs: bool,
    /// Timeout of actions that give none [default: 1h]
    #[arg(long, value_name = "DURATION", help_heading = ACTIONS,
          value_parser = values::positive_duration)]
    pub action_timeout: Option<Duration>,
    /// Longest timeout that an action may ask for [default: --action_timeout if given, else 24h]
    #[arg(long, value_name = "DURATION", help_heading = ACTIONS,
          value_parser = values::positive_duration)]
    pub max_action_timeout: Option<Duration>,
    /// How long actions wait while no worker suits them; raise it on all nodes to scale up from
    /// zero [default: 5s, or 30s after a worker has left]
    #[arg(long, value_name = "DURATION", help_heading = ACTIONS, value_parser = values::duration)]
    pub worker_wait: Option<Duration>,
    /// For autoscaling: the queue time that desired_slots of /api/v1/scale aims at
    #[arg(long, value_name = "DURATION", help_heading = ACTIONS, default_value = "30s",
          value_parser = values::positive_duration)]
    pub slot_wait: Duration,
    /// Parallel transfers of large files per action, both ways; without a bucket, of all files
    #[arg(long, value_name = "N", help_heading = ACTIONS, default_value = "10",
          value_parser = count(1..=1_000))]
    pub download_concurrency: usize,
    /// Where neither overlays nor reflinks work, stage inputs as read-only hard links instead of
    /// copies; needs root
    #[arg(long, help_heading = ACTIONS, boolean = false)]
    pub hard_link_inputs: bool,
    /// Keep exec roots: fail keeps those of failed actions, all keeps all [default: none]
    #[arg(long, value_name = "fail|all", help_heading = ACTIONS,
          value_parser = choice(&KEPT_ROOTS))]
    pub no_cleanup_execroot: Option<KeepExecRoots>,

    /// Retention of the events of a build (Build Event Service) [default: 30d]
    #[arg(long, value_name = "DURATION", help_heading = EVENTS,
          value_parser = values::positive_duration)]
    pub bes_keep: Option<Duration>,
    /// Further text to remove from events, repeatable [default: none]
    #[arg(long, value_name = "REGEX", help_heading = EVENTS,
          value_parser = values::secret_pattern)]
    pub redact: Vec<SecretPattern>,
    /// Variable or PREFIX* whose value is kept, repeatable [default: none]
    #[arg(long, value_name = "NAME", help_heading = EVENTS,
          value_parser = values::variable_names)]
    pub keep_env: Vec<VariableNames>,

    /// panic, fatal, error, warn, info, debug or trace, and filters target=level
    #[arg(long, value_name = "LEVEL,...", help_heading = LOG, default_value = "info",
          value_parser = values::log_filter)]
    pub loglevel: String,
    /// text or json
    #[arg(long, value_name = "FORMAT", help_heading = LOG, default_value = "text",
          value_parser = choice(&LOG_FORMATS))]
    pub log_format: LogFormat,
    /// OpenTelemetry collector that gets a trace of each action by OTLP/HTTP, like http://HOST:4318
    /// [default: none]
    #[arg(long, value_name = "URL", help_heading = LOG, value_parser = values::traces_url)]
    pub otlp_endpoint: Option<Url>,
    /// Header for the collector, repeatable [default: none]
    #[arg(long, value_name = "NAME=VALUE", help_heading = LOG, value_parser = values::header)]
    pub otlp_header: Vec<RequiredHeader>,
    /// Slack-compatible webhook that gets each finding when it begins and ends; a secret [default:
    /// none]
    #[arg(long, value_name = "URL", help_heading = LOG, value_parser = values::webhook)]
    pub webhook: Option<WebhookUrl>,

    /// Where each value above comes from.
    #[arg(skip)]
    pub sources: Sources,

    /// What to do instead of running a node.
    #[command(subcommand)]
    pub subcommand: Option<Subcommand>,
}

const NODE: &str = "Node";
const BUCKET: &str = "Bucket";
const CLUSTER: &str = "Cluster";
const ACCESS: &str = "Access";
const ACTIONS: &str = "Actions";
const EVENTS: &str = "Build events";
const LOG: &str = "Log, traces and alerts";

const SANDBOXES: [(&str, Mode); 3] =
    [("auto", Mode::Auto), ("namespaces", Mode::Namespaces), ("none", Mode::None)];
const KEPT_ROOTS: [(&str, KeepExecRoots); 2] =
    [("fail", KeepExecRoots::Failed), ("all", KeepExecRoots::All)];
const LOG_FORMATS: [(&str, LogFormat); 2] = [("text", LogFormat::Text), ("json", LogFormat::Json)];
const WEB_UI_MODES: [(&str, WebUiMode); 3] =
    [("auto", WebUiMode::Auto), ("open", WebUiMode::Open), ("off", WebUiMode::Off)];
const REUSE_MODES: [(&str, Reuse); 3] =
    [("off", None), ("compare", Some(ReuseMode::Compare)), ("on", Some(ReuseMode::On))];
const EXEC_ROOTS: [(&str, ExecRootChoice); 2] =
    [(UNIQUE_MOUNT_POINT, ExecRootChoice::Unique), (DEFAULT_MOUNT_POINT, ExecRootChoice::Build)];
