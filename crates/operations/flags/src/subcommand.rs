//! The subcommands of `buildbuildbuild`, and the arguments of those that set up machines. The
//! doc comments of variants and fields are the text of `--help`.

use std::path::PathBuf;

use bbb_client::{CLUSTER_FOLDER, ServerArgs};
use bbb_membership::HostPort;

use crate::machine_list::ListedMachine;

const INIT_HELP: &str = "\
The flags of a node go into its settings; buildbuildbuild --help describes them.

Examples:
  buildbuildbuild init --bucket=s3://builds/main --worker_slots=auto
  buildbuildbuild init --bucket=s3://builds --endpoint=https://s3.example.com
  buildbuildbuild init --bucket=$HOME/bucket --listen=127.0.0.1";

const DEPLOY_HELP: &str = "\
Examples:
  buildbuildbuild deploy node1 node2 node3    start a cluster, or add machines
  buildbuildbuild deploy                      roll out changed settings, or this program's version
  buildbuildbuild deploy --remove node2";

/// The flags of a node that `worker` takes.
pub const WORKER_FLAGS: [&str; 26] = [
    "cache_dir",
    "cache_size",
    "config",
    "default_image",
    "download_concurrency",
    "drain_timeout",
    "hard_link_inputs",
    "image_folder",
    "log_format",
    "loglevel",
    "memory",
    "no_cleanup_execroot",
    "node_name",
    "persistent_workers",
    "platform",
    "pool",
    "preemptible",
    "print_config",
    "sandbox",
    "sandbox_cache",
    "sandbox_device",
    "sandbox_folder",
    "sandbox_nested_namespaces",
    "sandbox_containers",
    "sandbox_network",
    "worker_slots",
];

/// The end of `worker --help`.
fn worker_help() -> String {
    let flags = WORKER_FLAGS.map(|name| format!("--{name}")).join(", ");
    format!(
        "A worker also takes these flags, which buildbuildbuild --help describes: {flags}. \
         Its defaults are --worker_slots=auto and --sandbox=namespaces.\n\n\
         Example:\n  BBB_TOKEN=… buildbuildbuild worker --server=grpcs://HOST --pool=gpu"
    )
}

/// What the binary does instead of running a node.
#[derive(Clone, Debug, PartialEq, Eq, clap::Subcommand)]
#[command(rename_all = "snake_case")]
pub enum Subcommand {
    /// Write a folder with a cluster's settings, keys and policy; takes the flags of a node
    #[command(display_order = 10, after_help = INIT_HELP)]
    Init(InitArgs),
    /// Make the machines agree with the folder of init, by ssh: start, change or upgrade a cluster
    #[command(display_order = 15, after_help = DEPLOY_HELP)]
    Deploy(Box<DeployArgs>),
    /// Check this machine and the settings, and say how to fix problems; takes the flags of a node,
    /// or with --server those of a worker
    #[command(display_order = 20)]
    Doctor(DoctorArgs),
    /// Run actions for a cluster, with only its address and a token; takes a node's flags for
    /// slots, folder, platform and sandbox
    #[command(display_order = 25, after_help = worker_help())]
    Worker(Box<ServerArgs>),
    /// Verify, repair or upgrade the bucket; takes the flags of a node
    #[command(display_order = 30)]
    Bucket(BucketArgs),
    /// Print what a go-sockaddr template gives on this machine
    #[command(display_order = 150)]
    Sockaddr {
        /// The template, like '{{ GetPrivateIP }}'
        #[arg(allow_hyphen_values = true)]
        template: String,
    },
    /// Benchmark the throughput and latency of any server of the Remote Execution API
    #[command(display_order = 250)]
    Bench(Box<BenchArgs>),
    /// Print the script with which a shell completes this program's commands and flags
    #[command(display_order = 400)]
    Completions(bbb_client::CompletionsArgs),
    /// The subcommands that the binary `bbb` has too.
    #[command(flatten)]
    Client(Box<bbb_client::ClientCommand>),
}

/// The arguments of `init`, besides the flags of a node.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct InitArgs {
    /// The folder for the files, none of which may exist
    #[arg(long, value_name = "DIR", default_value = CLUSTER_FOLDER)]
    pub dir: PathBuf,
    /// Host names or addresses for the certificate of the new private CA, separated by commas.
    /// Clients get the first. With none, nodes have no TLS [default: the machines of deploy; none
    /// on loopback]
    #[arg(long = "tls_names", value_name = "NAMES", value_delimiter = ',')]
    pub tls_names: Vec<String>,
    /// Only renew the certificate in --dir, and add any --tls_names to it
    #[arg(long)]
    pub renew: bool,
    /// With --renew: make a new CA and a new key. Every client then needs the new CA
    #[arg(long = "new_ca", requires = "renew")]
    pub new_ca: bool,
}

/// The arguments of `deploy`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct DeployArgs {
    /// Machines to add, as ssh names them, or listed ones with other slots. The folder remembers
    /// them
    #[arg(value_name = "[USER@]HOST[=SLOTS]", value_delimiter = ',')]
    pub machines: Vec<ListedMachine>,
    /// The folder that init has written
    #[arg(long, value_name = "DIR", default_value = CLUSTER_FOLDER)]
    pub dir: PathBuf,
    /// Add these machines as external workers, which get a token but no key of the cluster
    #[arg(long, value_name = "[USER@]HOST[=SLOTS]", num_args = 1.., value_delimiter = ',')]
    pub worker: Vec<ListedMachine>,
    /// Drain these machines, and delete their secrets
    #[arg(long, value_name = "HOST", num_args = 1.., value_delimiter = ',')]
    pub remove: Vec<ListedMachine>,
    /// Leave out these machines this time, for example because they are down
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    pub skip: Vec<ListedMachine>,
    /// Also replace the cluster key, the administrator's secret and the signing key
    #[arg(long, conflicts_with_all = ["dry_run"])]
    pub rotate: bool,
    /// Go on although the clients then need a new CA, name or port, or a token loses its rule
    #[arg(long)]
    pub switch: bool,
    /// The program to install, such as that of the last release [default: this program]
    #[arg(long, value_name = "FILE")]
    pub binary: Option<PathBuf>,
    /// Only check the machines, and show what would change
    #[arg(long = "dry_run")]
    pub dry_run: bool,
    /// Install on this machine alone, without ssh
    #[arg(long, conflicts_with_all = ["machines", "worker", "remove", "skip"])]
    pub here: bool,
    /// Only refresh the folder from this node, or rebuild a lost one
    #[arg(long, value_name = "HOST", conflicts_with_all = ["machines", "worker", "remove", "skip", "rotate", "switch", "binary", "dry_run", "here"])]
    pub recover: Option<ListedMachine>,
}

/// The arguments of `doctor`, besides the flags of a node.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct DoctorArgs {
    /// Also check a client's flags against this node
    #[arg(long, value_name = "FILE")]
    pub bazelrc: Option<PathBuf>,
    /// The --port of another node, repeatable [default: the hosts of --join, at this node's port]
    #[arg(long, value_name = "HOST:PORT")]
    pub peer: Vec<HostPort>,
    /// With --server, checks the machine and the connection of an external worker.
    #[command(flatten)]
    pub server: Box<ServerArgs>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// The arguments of `bucket`, besides the flags of a node.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct BucketArgs {
    /// What to do. Nodes may keep running
    pub action: BucketAction,
    /// With check: rebuild the index from the data, without what is damaged
    #[arg(long)]
    pub repair: bool,
    /// With upgrade: go on although nodes seem to use the bucket
    #[arg(long)]
    pub force: bool,
}

/// The actions of `bucket`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum BucketAction {
    /// Read and verify everything, and say what is damaged
    Check,
    /// Change a bucket of format 1 to format 2, as a node does when it starts
    Upgrade,
}

/// The arguments of `bench`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
#[group(id = "bench")]
pub struct BenchArgs {
    /// The servers and the workloads.
    #[command(flatten)]
    pub load: bbb_bench::Args,
    /// The TLS flags of the other subcommands.
    #[command(flatten)]
    pub tls: bbb_client::TlsArgs,
}
