//! Commands with ports of their own and a way out. The "host" is a network namespace of the test.

use std::assert_matches;
use std::io::Write as _;
use std::net::{TcpListener, UdpSocket};
use std::process::Command;
use std::{env, fs, thread};

use bbb_sandbox::{Error, Mode, Network, Request, Sandbox as _};

use crate::rig::{Rig, Staged, until};
use crate::unprivileged::INSIDE;

/// 10.0.2.9 is in the default network of slirp4netns. `resolv.conf` is as systemd has it.
const HOST: &str =
    "ip link set lo up; ip address add 10.0.2.9/32 dev lo; ip address add fd55::9/128 dev lo nodad
    mount -t tmpfs none /dev/net; mknod -m 666 /dev/net/tun c 10 200; chown $USER_ID /dev/net/tun
    echo 0 >/proc/sys/net/ipv4/ip_unprivileged_port_start
    mount -t tmpfs none /run; mkdir /run/etc /run/work; mkdir -m 777 /run/resolve
    ln -s /run/resolve/stub /run/etc/resolv.conf
    mount -t overlay none -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work /etc
    chmod 777 $TMPDIR; exec setpriv --reuid=$USER_ID --regid=$USER_ID --clear-groups $0 $1";

/// Runs `test` in such a host, as root and as a user. Returns true in those runs.
fn is_in_own_host(test: &str) -> bool {
    if env::var_os(INSIDE).is_some() {
        return true;
    }
    for user in ["0", "65534"] {
        let folder = tempfile::tempdir().unwrap();
        bbb_testing::rerun(
            Command::new("unshare")
                .args(["--net", "--mount", "--pid", "--fork", "--mount-proc", "sh", "-ec", HOST])
                .args([env::current_exe().unwrap(), test.into()])
                .envs([(INSIDE, "1"), ("USER_ID", user)])
                .env("TMPDIR", folder.path()),
        );
    }
    false
}

fn bridged(rig: &Rig, script: &str) -> (Staged, Request) {
    let staged = rig.stage();
    let request = Request { network: Network::Bridge, ..staged.script(&rig.sandbox, script) };
    (staged, request)
}

/// Replaces `resolv.conf`, and answers every question for an IPv4 address with 10.0.2.9.
fn start_name_server(address: &str) {
    fs::write("/run/resolve/new", format!("nameserver {address}\n")).unwrap();
    fs::rename("/run/resolve/new", "/run/resolve/stub").unwrap();
    let socket = UdpSocket::bind((address, 53)).unwrap();
    thread::spawn(move || {
        let mut question = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut question) {
            let head = [0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
            let record = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 10, 0, 2, 9];
            socket
                .send_to(&[&question[..2], &head, &question[12..length], &record].concat(), from)
                .unwrap();
        }
    });
}

fn running_bridges() -> Vec<rustix::process::Pid> {
    let is_bridge = |pid: &i32| {
        fs::read_to_string(format!("/proc/{pid}/cmdline"))
            .is_ok_and(|it| it.contains("/slirp4netns\0"))
    };
    let all =
        fs::read_dir("/proc").unwrap().filter_map(|it| it.ok()?.file_name().to_str()?.parse().ok());
    all.filter(is_bridge).filter_map(rustix::process::Pid::from_raw).collect()
}

#[tokio::test]
async fn has_its_own_ports_and_reaches_what_the_host_reaches() {
    bbb_testing::needs!(Nobody, Sandbox, Program("ip"), Program("slirp4netns"));
    if !is_in_own_host("has_its_own_ports_and_reaches") {
        return;
    }
    let server = TcpListener::bind("[::]:8080").unwrap();
    thread::spawn(move || server.incoming().try_for_each(|client| client?.write_all(b"host")));
    let script = r#"python3 -c 'from socket import *
own = create_server(("127.0.0.1", 8080))
for name in gethostbyname("service.example"), "host.docker.internal", "fd55::9":
    print(name, create_connection((name, 8080)).recv(9).decode())'"#;
    start_name_server("127.0.0.53");
    let rig = Rig::new(Mode::Namespaces).await;
    for (point, next_server) in [("/build", "127.0.0.54"), ("/bbb-exec-root", "127.0.0.55")] {
        let (staged, request) = bridged(&rig, script);
        let finished = rig.run(&staged, Request { mount_point: point.into(), ..request }).await;
        assert_eq!(
            finished.stdout, "10.0.2.9 host\nhost.docker.internal host\nfd55::9 host\n",
            "{}",
            finished.stderr
        );
        start_name_server(next_server);
    }
    assert_eq!(
        rig.script("grep -c eth0 /proc/net/dev").await.stdout,
        "0\n",
        "its namespace is not used again"
    );
    until(|| running_bridges().is_empty()).await;
}

#[tokio::test]
async fn a_firewall_closes_addresses_also_while_its_command_runs() {
    bbb_testing::needs!(Nobody, Sandbox, Program("ip"), Program("slirp4netns"));
    if !is_in_own_host("a_firewall_closes_addresses") {
        return;
    }
    let _server = TcpListener::bind("[::]:8080").unwrap();
    start_name_server("127.0.0.53");
    let script = r#"python3 -uc 'from socket import *
from time import sleep
def reaches(name): return socket().connect_ex((name, 8080)) == 0
print(reaches("service.example"), reaches("host.docker.internal"))
while reaches("10.0.2.9"): sleep(0.1)
print(gethostbyname("service.example"))'"#;
    let rig = Rig::new(Mode::Namespaces).await;
    let (staged, request) = bridged(&rig, script);
    let request = Request { network: Network::Internet, ..request };
    let outcome = rig.sandbox.run(request.clone()).await;
    assert_matches!(outcome, Err(Error::Setup { .. }), "without a list: {outcome:?}");

    let range = |first: [u8; 4], last: [u8; 4]| first.into()..=last.into();
    rig.sandbox.restrict_internet(vec![range([198, 18, 0, 0], [198, 19, 255, 255])]).await.unwrap();
    let closing = async {
        until(|| staged.stdout().contains('\n')).await;
        // More rules than one batch has.
        let closed = (0..=255).rev().map(|last| range([10, 0, 2, last], [10, 0, 2, last]));
        rig.sandbox.restrict_internet(closed.collect()).await.unwrap();
    };
    let (finished, ()) = tokio::join!(rig.run(&staged, request), closing);
    assert_eq!(finished.stdout, "True False\n10.0.2.9\n", "{}", finished.stderr);
}

/// It reads the rules, and sends nothing to these addresses.
#[tokio::test]
async fn every_bridge_closes_link_local_addresses_except_for_the_hosts_name_server() {
    bbb_testing::needs!(Nobody, Sandbox, Program("nft"), Program("slirp4netns"));
    if !is_in_own_host("every_bridge_closes_link_local") {
        return;
    }
    // Only root can read the rules.
    if !rustix::process::geteuid().is_root() {
        return;
    }
    fs::write("/run/resolve/stub", "nameserver 169.254.0.53\n").unwrap();
    let rig = Rig::new(Mode::Namespaces).await;
    rig.sandbox.restrict_internet(Vec::new()).await.unwrap();
    for network in [Network::Bridge, Network::Internet, Network::Withheld] {
        let (staged, request) =
            bridged(&rig, "echo runs; until test -e /tmp/go; do sleep 0.01; done");
        let reading = async {
            until(|| !staged.stdout().is_empty()).await;
            let rules = rules_of_the_running_command();
            fs::write(staged.folder.join("tmp/go"), "").unwrap();
            rules
        };
        let (_, rules) = tokio::join!(rig.run(&staged, Request { network, ..request }), reading);
        // Versions of `nft` print a range in one of two ways.
        let rules = rules.replace(" ip daddr <= ", "-").replace(" ip6 daddr <= ", "-");
        let mut rest = rules.as_str();
        for part in [
            "oifname != \"eth0\" accept",
            "169.254.0.53 udp dport 53 accept",
            "169.254.0.0-169.254.255.255 reject",
            "fe80::-febf:ffff:ffff:ffff:ffff:ffff:ffff:ffff reject",
            "fd00:ec2::-fd00:ec2::ffff:ffff:ffff:ffff reject",
            "hook output",
            "jump metadata",
            "hook forward",
            "jump metadata",
        ] {
            rest = rest.split_once(part).unwrap_or_else(|| panic!("{part} in {rules}")).1;
        }
    }
}

/// The table `metadata` in the network namespace that the latest `slirp4netns` serves.
fn rules_of_the_running_command() -> String {
    let bridge = running_bridges().pop().unwrap().as_raw_nonzero();
    let line = fs::read_to_string(format!("/proc/{bridge}/cmdline")).unwrap();
    let words = Vec::from_iter(line.split_terminator('\0'));
    let listing = Command::new("nsenter")
        .arg(format!("--net={}", words[words.len() - 2]))
        .args(["nft", "list", "table", "inet", "metadata"])
        .output()
        .unwrap();
    assert!(listing.status.success(), "{listing:?}");
    String::from_utf8(listing.stdout).unwrap()
}

#[tokio::test]
async fn a_bridge_that_cannot_start_or_that_ends_gives_no_result() {
    bbb_testing::needs!(Nobody, Sandbox, Program("ip"), Program("slirp4netns"));
    if !is_in_own_host("a_bridge_that_cannot_start") {
        return;
    }
    let rig = Rig::new(Mode::Namespaces).await;
    fs::rename("/dev/net/tun", "/dev/net/away").unwrap();
    let why = rig.sandbox.bridge_refusal().await.unwrap();
    assert!(why.contains("/dev/net/tun"), "{why}");
    fs::rename("/dev/net/away", "/dev/net/tun").unwrap();
    assert_eq!(rig.sandbox.bridge_refusal().await, None);

    let (staged, request) =
        bridged(&rig, "echo runs; while grep -q eth0 /proc/net/dev; do sleep 0.1; done");
    let killing = async {
        until(|| !staged.stdout().is_empty()).await;
        for bridge in running_bridges() {
            let _ = rustix::process::kill_process(bridge, rustix::process::Signal::KILL);
        }
    };
    let (outcome, ()) = tokio::join!(rig.sandbox.run(request), killing);
    assert_matches!(outcome, Err(Error::BridgeLost));

    fs::remove_file("/dev/net/tun").unwrap();
    assert_eq!(rig.sandbox.bridge_refusal().await, None, "no fallback after a success");
    let outcome = rig.sandbox.run(bridged(&rig, "true").1).await;
    assert_matches!(outcome, Err(Error::Setup { .. }));
}
