//! Hostile commands with each staging method, and each method's requirements.
//!
//! The reflink test creates its own file system, which needs root, `mkfs.btrfs` or `mkfs.xfs`, and
//! kernel support.

use std::{assert_matches, path::Path, process::Command};

use bbb_sandbox::Mode;
use bbb_worker::StagingMethod;

use super::{
    cases::{CHANGES, REFUSED_CHANGES},
    trial::try_inputs,
};
use crate::rig::{Rig, Tree, command, platform};

/// Set in the child process.
const CHILD: &str = "BBB_WORKER_REFLINKS_TEST";

#[tokio::test(flavor = "multi_thread")]
async fn over_inputs_without_overlays() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::without_overlays().await;
    let staging_choice = rig.local.staging_choice();
    let line = staging_choice.to_string();
    assert!(line.contains("; no overlays: they are disabled"), "{line}");
    // Only root can give files to a separate input owner UID.
    let is_root = rustix::process::geteuid().is_root();
    match staging_choice.best() {
        StagingMethod::HardLinks if is_root => {
            let tree = || Tree::default().file("in", b"x");
            let write = command("echo >>in", &[]);
            let circumstances = rig.run(tree(), &write).await.circumstances();
            assert!(circumstances.contains("staging=plain"), "{circumstances}");
            let plain = rig.action(tree(), &write, |it| it.platform = platform("staging", "plain"));
            assert_eq!(rig.execute(rig.task(plain.await)).await.result().exit_code, 0);
            try_inputs(rig, REFUSED_CHANGES).await;
        }
        StagingMethod::Copies if !is_root => {
            assert!(
                line.contains("; no hard links: actions run as the owner of the files"),
                "{line}"
            );
            try_inputs(rig, CHANGES).await;
        }
        // The test's file system supports reflinks.
        StagingMethod::Reflinks => try_inputs(rig, CHANGES).await,
        other => panic!("{other:?}: {line}"),
    }
}

#[tokio::test]
async fn staging_method_follows_sandbox_mode() {
    bbb_testing::needs!(Sandbox);
    let overlays = Rig::new(Mode::Namespaces).await;
    assert_eq!(overlays.local.staging_choice().best(), StagingMethod::Overlays);
    let without_sandbox = Rig::new(Mode::None).await;
    let line = without_sandbox.local.staging_choice().to_string();
    assert_matches!(
        without_sandbox.local.staging_choice().best(),
        StagingMethod::Copies | StagingMethod::Reflinks,
        "{line}"
    );
    assert!(line.contains("; no overlays: mounting them requires namespaces"), "{line}");
}

/// A child process that runs on a file system with reflinks.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "run by over_inputs_that_share_their_blocks"]
async fn child_with_reflinks() {
    let kind = std::env::var_os(CHILD).unwrap();
    let rig = Rig::without_overlays().await;
    let line = rig.local.staging_choice().to_string();
    assert_eq!(rig.local.staging_choice().best(), StagingMethod::Reflinks, "{line}");
    // Large enough not to be kept in memory, so that it is cloned: the store and the folder hold
    // its blocks once.
    let large = vec![7; 32 << 20];
    let script =
        "cmp in copy; chmod u+w in; echo harm | dd of=in conv=notrunc 2>/dev/null; head -c 4 in";
    let done = rig
        .run(Tree::default().file("in", &large).file("copy", &large), &command(script, &[]))
        .await;
    assert_eq!(rig.stdout(&done).await, "harm");
    let free = |path: &Path| {
        rustix::fs::statvfs(path).map(|found| found.f_bavail * found.f_frsize).unwrap()
    };
    rig.wait_until_clean().await;
    rustix::fs::sync();
    let before = free(rig.path());
    let script = "sync -f .; df --output=avail -B1 . | tail -1";
    let done = rig
        .run(Tree::default().file("in", &large).file("copy", &large), &command(script, &[]))
        .await;
    let during: u64 = rig.stdout(&done).await.trim().parse().unwrap();
    assert!(during + (16 << 20) > before, "{kind:?}: {before} bytes were free, then {during}");
    rig.wait_until_clean().await;
    try_inputs(rig, CHANGES).await;
    // Where overlays are available, plain staging also uses reflinks.
    let rig = Rig::new(Mode::Namespaces).await;
    assert_eq!(
        rig.local.staging_choice().best(),
        StagingMethod::Overlays,
        "{}",
        rig.local.staging_choice()
    );
    try_inputs(rig, CHANGES).await;
    println!("all went well");
}

#[test]
#[ignore = "needs root, and mkfs.btrfs and mkfs.xfs: run by `scripts/test reflinks`"]
fn over_inputs_that_share_their_blocks() {
    bbb_testing::needs!(Root, Sandbox, Program("mkfs.btrfs"), Program("mkfs.xfs"));
    if !Path::new("/dev/loop-control").exists() {
        return bbb_testing::skip("needs loop devices");
    }
    for make in ["mkfs.btrfs -q", "mkfs.xfs -q -m reflink=1"] {
        let program = make.split(' ').next().unwrap();
        let folder = tempfile::tempdir().unwrap();
        // The mount goes with the namespace, and the loop device with the mount.
        let script = format!(
            "cd \"$0\"; truncate -s 1G image; {make} image; mkdir on; mount -o loop image on; TMPDIR=\"$0/on\" exec \"$@\""
        );
        let child = Command::new("unshare")
            .args(["--mount", "sh", "-ec", &script])
            .arg(folder.path())
            .arg(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "hostile::staging_methods::child_with_reflinks",
                "--ignored",
                "--nocapture",
            ])
            .env(CHILD, program)
            .output()
            .unwrap();
        let [stdout, stderr] =
            [child.stdout, child.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        assert!(stdout.contains("all went well"), "{program}: {stdout}\n{stderr}");
    }
}
