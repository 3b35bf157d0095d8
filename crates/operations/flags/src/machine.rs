//! The properties of this machine from which the defaults of flags are derived. Tests supply a
//! [`Machine`] of their own.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use bbb_sockaddr::Interfaces;

/// `--memory` defaults to 1/N of the machine's memory.
const MEMORY_SHARE: u64 = 8;

/// Name of our folder under the user's cache folder.
const FOLDER: &str = "buildbuildbuild";

/// Facts about this machine and process, used to resolve flags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    /// The network interfaces, for go-sockaddr templates.
    pub interfaces: Interfaces,
    /// As `uname -n` prints it; may include a domain.
    pub host_name: String,
    /// The content of `/etc/machine-id`, which differs between clones of one image. Empty if there
    /// is none.
    pub id: String,
    /// A random suffix for the default node name.
    pub name_suffix: String,
    /// Memory in bytes that this process may use.
    pub memory_bytes: u64,
    /// Processors that this process may use.
    pub cores: usize,
    /// Our folder under the user's cache folder, none where there is no home.
    pub cache_dir: Option<PathBuf>,
    /// The region from the AWS configuration.
    pub aws_region: Option<String>,
    /// The S3 server from the AWS configuration.
    pub aws_endpoint: Option<String>,
}

impl Machine {
    /// Inspects this machine.
    ///
    /// # Errors
    /// If the network interfaces cannot be listed.
    pub fn of_host() -> Result<Self, bbb_sockaddr::HostError> {
        let name_suffix = uuid::Uuid::new_v4().simple().to_string();
        let variable = |name| std::env::var_os(name).map(PathBuf::from);
        Ok(Self {
            interfaces: Interfaces::of_host()?,
            host_name: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            id: fs::read_to_string("/etc/machine-id").unwrap_or_default(),
            name_suffix: name_suffix[..6].to_owned(),
            memory_bytes: memory_bytes(Path::new("/")),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            cache_dir: cache_dir(variable("XDG_CACHE_HOME"), variable("HOME")),
            aws_region: bbb_bucket::aws_region(),
            aws_endpoint: bbb_bucket::aws_endpoint().ok().flatten(),
        })
    }

    pub(crate) fn default_memory_bytes(&self) -> u64 {
        self.memory_bytes / MEMORY_SHARE
    }

    /// A new default name: the host name without its domain, and the random suffix.
    pub fn node_name(&self) -> String {
        let host = self.host_name.split('.').next().unwrap_or_default();
        let plain: String =
            host.chars().filter(|c| c.is_ascii_alphanumeric() || *c == '-').collect();
        let host = if plain.is_empty() { "node" } else { &plain };
        format!("{host}-{}", self.name_suffix)
    }

    /// The address to show clients when listening on a wildcard: the private address, or else
    /// loopback.
    pub fn client_host(&self) -> IpAddr {
        let private = bbb_sockaddr::evaluate("{{ GetPrivateIP }}", &self.interfaces);
        let address = private.ok().and_then(|address| address.parse().ok());
        address.unwrap_or(IpAddr::V4(std::net::Ipv4Addr::LOCALHOST))
    }
}

/// By the XDG base directory specification: a relative path there is ignored.
fn cache_dir(xdg: Option<PathBuf>, home: Option<PathBuf>) -> Option<PathBuf> {
    let absolute = |path: &PathBuf| path.is_absolute();
    let caches = xdg.filter(absolute).or_else(|| Some(home.filter(absolute)?.join(".cache")));
    caches.map(|caches| caches.join(FOLDER))
}

/// The machine's memory, or a lower cgroup limit of this process. `root` is `/`, except in tests.
fn memory_bytes(root: &Path) -> u64 {
    let read = |path: PathBuf| fs::read_to_string(path).unwrap_or_default();
    let total = read(root.join("proc/meminfo")).lines().find_map(|line| {
        let kib = line.strip_prefix("MemTotal:")?.trim().strip_suffix("kB")?;
        kib.trim().parse::<u64>().ok()?.checked_mul(1024)
    });
    let limits = read(root.join("proc/self/cgroup"))
        .lines()
        .flat_map(memory_limit_files)
        .collect::<Vec<_>>();
    // No limit is "max", or a number close to 2^63.
    let limits = limits.iter().filter_map(|file| read(root.join(file)).trim().parse::<u64>().ok());
    // Assume a small machine if the total is unknown.
    let total = total.unwrap_or(1 << 30);
    limits.min().map_or(total, |limit| limit.min(total))
}

/// The possible limit files for a line of /proc/self/cgroup: the cgroup's and its ancestors'. In a
/// container, the cgroup's files appear at the root instead of under its path.
fn memory_limit_files(line: &str) -> Vec<PathBuf> {
    let mut fields = line.splitn(3, ':').skip(1);
    let controllers = fields.next().unwrap_or_default();
    let cgroup = fields.next().unwrap_or_default();
    let (mount, file) = if controllers.is_empty() {
        ("sys/fs/cgroup", "memory.max")
    } else if controllers.split(',').any(|name| name == "memory") {
        ("sys/fs/cgroup/memory", "memory.limit_in_bytes")
    } else {
        return Vec::new();
    };
    let plain = Path::new(cgroup).components().all(|part| {
        matches!(part, std::path::Component::RootDir | std::path::Component::Normal(_))
    });
    let cgroup = if plain { cgroup.trim_start_matches('/') } else { "" };
    Path::new(cgroup).ancestors().map(|cgroup| Path::new(mount).join(cgroup).join(file)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    #[test]
    fn memory_is_the_least_of_machine_and_control_groups() {
        let total = ("proc/meminfo", "MemFree: 1 kB\nMemTotal:       8388608 kB\n");
        let v2 = ("proc/self/cgroup", "0::/a/b\n");
        let v1 = ("proc/self/cgroup", "5:cpu,cpuacct:/x\n4:memory:/x\n0::/\n");
        let gib = 1 << 30;
        let table: [(&[(&str, &str)], u64); 7] = [
            (&[total], 8 * gib),
            (&[total, v2, ("sys/fs/cgroup/a/b/memory.max", "max\n")], 8 * gib),
            (&[total, v2, ("sys/fs/cgroup/a/b/memory.max", "1073741824\n")], gib),
            (&[total, v2, ("sys/fs/cgroup/a/memory.max", "2147483648\n")], 2 * gib),
            (&[total, v1, ("sys/fs/cgroup/memory/x/memory.limit_in_bytes", "2147483648")], 2 * gib),
            (
                &[total, v1, ("sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712")],
                8 * gib,
            ),
            (&[], gib),
        ];
        for (files, expected) in table {
            assert_eq!(memory_bytes(tree(files).path()), expected, "{files:?}");
        }
    }

    #[test]
    fn the_cache_folder_is_the_users() {
        let path = |text: &str| Some(PathBuf::from(text));
        assert_eq!(cache_dir(path("/x"), path("/home/a")), path("/x/buildbuildbuild"));
        assert_eq!(cache_dir(path("x"), path("/home/a")), path("/home/a/.cache/buildbuildbuild"));
        assert_eq!(cache_dir(None, path("/home/a")), path("/home/a/.cache/buildbuildbuild"));
        assert_eq!(cache_dir(None, None), None);
    }

    #[test]
    fn node_names_are_made_from_the_host_name() {
        let machine = |host: &str| Machine {
            host_name: host.to_owned(),
            name_suffix: "0f3a".to_owned(),
            ..Machine::default()
        };
        assert_eq!(machine("Builder-1.example.org").node_name(), "Builder-1-0f3a");
        assert_eq!(machine("").node_name(), "node-0f3a");
        assert_ne!(
            Machine::of_host().unwrap().node_name(),
            Machine::of_host().unwrap().node_name()
        );
    }
}
