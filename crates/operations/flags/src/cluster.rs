//! The cluster flags: name, keys, gossip address and discovery.
//!
//! A node joins a cluster if it has a bucket, which all members share, and an address that other
//! nodes can reach.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
};

use bbb_membership::{HostPort, SecretKey, UdpTarget};

use super::{
    error::FlagError,
    hosts::{PRIVATE_IP, evaluate, host_of},
    machine::Machine,
    raw::Flags,
    units,
};

/// A node's cluster settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterFlags {
    /// Only nodes with the same cluster name join each other.
    pub name: String,
    /// Where gossip listens; port 0 lets the system choose.
    pub bind: SocketAddr,
    /// The advertised address for both gossip and gRPC; never `0.0.0.0` or `::`.
    pub advertise_host: IpAddr,
    /// The advertised gossip port. Defaults to the bound port.
    pub advertise_port: Option<u16>,
    /// The broadcast addresses and multicast groups to announce to and to listen on.
    pub autojoin_udp: Vec<UdpTarget>,
    /// The key of the member list in the bucket.
    pub autojoin_s3: Option<String>,
    /// Nodes to join; names are looked up when they are needed.
    pub join: Vec<HostPort>,
    /// The first key seals outgoing packets; all keys are accepted. If empty, the bucket has the
    /// key.
    pub secret_keys: Vec<SecretKey>,
}

impl ClusterFlags {
    /// The advertised gossip address, given the socket's actual address.
    pub fn advertised_gossip(&self, bound: SocketAddr) -> SocketAddr {
        SocketAddr::new(self.advertise_host, self.advertise_port.unwrap_or(bound.port()))
    }

    /// The advertised gRPC address, given the listener's actual address.
    pub fn advertised_port(&self, bound: SocketAddr) -> SocketAddr {
        SocketAddr::new(self.advertise_host, bound.port())
    }
}

/// The default of `--autojoin_udp`: a go-sockaddr template for the private network's broadcast
/// address. It selects IPv4, because `attr "broadcast"` fails on an IPv6 address.
const DEFAULT_UDP: &str =
    r#"{{ GetPrivateInterfaces | include "type" "IPv4" | attr "broadcast" }}:9876"#;

/// Resolves the cluster flags. `listen` is the value of `--listen`, if given. Returns `None` for a
/// standalone node.
///
/// # Errors
/// If a value is invalid, the key file is unreadable, or a flag requires a cluster that this node
/// cannot join.
pub(super) fn resolve(
    flags: &Flags,
    machine: &Machine,
    listen: Option<IpAddr>,
    notes: &mut Vec<String>,
) -> Result<Option<ClusterFlags>, FlagError> {
    let secret_keys = secret_keys(flags)?;
    // A node that listens on loopback also gossips on loopback by default.
    let loopback = listen.filter(IpAddr::is_loopback);
    let hosts = GossipHosts::of(flags, machine, loopback)?;
    let udp = udp_targets(flags, machine, hosts.as_ref())?;
    if flags.bucket.is_none() {
        return refuse_without_bucket(flags).map(|()| None);
    }
    let Some(GossipHosts { bind, advertise }) = hosts else {
        return without_address(flags, notes).map(|()| None);
    };
    if udp.as_ref().is_some_and(Vec::is_empty) {
        let template = flags.autojoin_udp.as_deref().unwrap_or(DEFAULT_UDP);
        notes.push(format!(
            "--autojoin_udp={template} gives no address on this machine: UDP discovery is off"
        ));
    }
    Ok(Some(ClusterFlags {
        name: flags.cluster_name.clone(),
        bind: SocketAddr::new(bind, flags.bind_port),
        advertise_host: advertise,
        advertise_port: flags.advertise_port,
        autojoin_udp: udp.unwrap_or_default(),
        autojoin_s3: flags.autojoin_s3.clone(),
        join: flags.join.clone().unwrap_or_default(),
        secret_keys,
    }))
}

/// The bind and advertised addresses of gossip.
struct GossipHosts {
    bind: IpAddr,
    advertise: IpAddr,
}

impl GossipHosts {
    /// `None` if no address is given and the machine has no private one.
    fn of(
        flags: &Flags,
        machine: &Machine,
        loopback: Option<IpAddr>,
    ) -> Result<Option<Self>, FlagError> {
        let parse = |flag, host: &Option<String>| match host.as_deref() {
            Some(template) => host_of(flag, template, machine),
            None => Ok(None),
        };
        let bind = parse("bind_host", &flags.bind_host)?;
        let advertise = parse("advertise_host", &flags.advertise_host)?;
        if let Some(wildcard) = advertise.filter(IpAddr::is_unspecified) {
            let advice =
                "other nodes cannot send to it: use the address that they reach this node at";
            return Err(FlagError::value("advertise_host", &wildcard.to_string(), advice));
        }
        let default = match loopback {
            Some(loopback) => Some(loopback),
            None => host_of("advertise_host", PRIVATE_IP, machine)?,
        };
        let concrete = bind.filter(|host| !host.is_unspecified());
        let Some(advertise) = advertise.or(concrete).or(default) else { return Ok(None) };
        let bind = bind.or(default).unwrap_or_else(|| wildcard_like(advertise));
        // A socket bound to `::` also takes IPv4, so that pair is allowed.
        if bind.is_ipv4() && advertise.is_ipv6()
            || concrete.is_some_and(|bind| bind.is_ipv6()) && advertise.is_ipv4()
        {
            return Err(FlagError::Contradiction(format!(
                "--bind_host={bind} and --advertise_host={advertise} have different IP versions: \
                 use the same for both"
            )));
        }
        Ok(Some(Self { bind, advertise }))
    }
}

/// The wildcard address of the same IP version.
const fn wildcard_like(host: IpAddr) -> IpAddr {
    match host {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    }
}

/// `None` if UDP discovery is off. The list is empty if the template yields no address.
fn udp_targets(
    flags: &Flags,
    machine: &Machine,
    hosts: Option<&GossipHosts>,
) -> Result<Option<Vec<UdpTarget>>, FlagError> {
    let template = match flags.autojoin_udp.as_deref() {
        Some(off) if off.is_empty() || units::parse_bool(off) == Some(false) => return Ok(None),
        Some(template) => template,
        // Do not announce a node that other machines cannot reach.
        None if hosts.is_none_or(|hosts| hosts.advertise.is_loopback()) => return Ok(None),
        None => DEFAULT_UDP,
    };
    let text = evaluate("autojoin_udp", template, machine)?;
    let targets = UdpTarget::parse_list(&text)
        .map_err(|error| FlagError::value("autojoin_udp", template, error.to_string()))?;
    Ok(Some(targets))
}

/// Parses the keys. Keys after the first are only accepted, which allows rotation. Errors never
/// contain a key.
fn secret_keys(flags: &Flags) -> Result<Vec<SecretKey>, FlagError> {
    let (flag, keys) = match (flags.secret_key.as_deref(), flags.secret_key_file.as_deref()) {
        (None, None) => return Ok(Vec::new()),
        (Some(_), Some(_)) => {
            return Err(FlagError::Contradiction(
                "--secret_key and --secret_key_file are both given: give one".to_owned(),
            ));
        }
        (Some(keys), None) => ("secret_key", SecretKey::parse_list(keys)),
        (None, Some(path)) => ("secret_key_file", SecretKey::read_file(Path::new(path))),
    };
    keys.map_err(|error| FlagError::Other(format!("--{flag}: {error}")))
}

/// Refuses cluster flags on a node without a bucket, because a cluster shares its data through one.
fn refuse_without_bucket(flags: &Flags) -> Result<(), FlagError> {
    match first_cluster_flag(flags) {
        Some(flag) => Err(FlagError::Contradiction(format!(
            "--{flag} needs --bucket: a cluster shares one bucket, so give --bucket"
        ))),
        None => Ok(()),
    }
}

/// Handles a missing address: an error if the flags ask for a cluster, otherwise a note.
fn without_address(flags: &Flags, notes: &mut Vec<String>) -> Result<(), FlagError> {
    let advice = "this machine has no private address; set --advertise_host to an address that other \
         nodes can reach";
    match first_cluster_flag(flags) {
        Some(flag) => Err(FlagError::Contradiction(format!("--{flag}: {advice}"))),
        None => {
            notes.push(format!("not part of a cluster: {advice}"));
            Ok(())
        }
    }
}

/// The first given flag that only makes sense in a cluster.
fn first_cluster_flag(flags: &Flags) -> Option<&'static str> {
    flags.sources.first_of(&["join", "autojoin_s3", "secret_key", "secret_key_file"])
}
