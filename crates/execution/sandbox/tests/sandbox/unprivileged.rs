//! Reruns the tests as another user or in a container. Most need root.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use bbb_sandbox::{Mode, Sandbox as _};

use crate::rig::Rig;

#[test]
fn all_tests_pass_as_a_user_without_privileges() {
    bbb_testing::needs!(Nobody, Sandbox);
    let folder = tempfile::tempdir().unwrap();
    std::fs::set_permissions(folder.path(), std::fs::Permissions::from_mode(0o777)).unwrap();
    bbb_testing::rerun(
        Command::new("setpriv")
            .args(["--reuid=65534", "--regid=65534", "--clear-groups", "--inh-caps=-all"])
            .arg(std::env::current_exe().unwrap())
            // Starting a launcher forks, and the child briefly holds the files that other tests are
            // writing.
            .args(["--test-threads=1", "--skip", "unprivileged::", "--skip", "containers::"])
            .env("TMPDIR", folder.path()),
    );
}

/// The worst case for a root node: an overlay supports neither id-mapped mounts nor a second
/// overlay.
#[test]
fn isolation_holds_without_id_mapped_mounts() {
    bbb_testing::needs!(Root, Sandbox);
    let folder = tempfile::tempdir().unwrap();
    for name in ["lower", "upper", "work", "merged"] {
        std::fs::create_dir(folder.path().join(name)).unwrap();
    }
    let script = "cd $0 && mount -t overlay x -o lowerdir=lower,upperdir=upper,workdir=work merged && \
                  TMPDIR=$0/merged exec $1 isolation::";
    bbb_testing::rerun(
        Command::new("unshare")
            .args(["--mount", "--propagation", "private", "sh", "-c", script])
            .arg(folder.path())
            .arg(std::env::current_exe().unwrap()),
    );
}

/// Runs a script as root of new user, mount and pid namespaces, with `setgroups` denied. In the
/// script, `$0` is this test binary and `$1` is `test`.
pub(crate) fn run_as_root_of_a_container(script: &str, test: &str) {
    let folder = tempfile::tempdir().unwrap();
    bbb_testing::rerun(
        Command::new("unshare")
            .args([
                "--user",
                "--map-root-user",
                "--mount",
                "--pid",
                "--fork",
                "--mount-proc",
                "sh",
                "-c",
                script,
            ])
            .arg(std::env::current_exe().unwrap())
            .arg(test)
            .env(INSIDE, "1")
            .env("TMPDIR", folder.path()),
    );
}

/// Set for a test that has started itself again.
pub(crate) const INSIDE: &str = "BBB_INSIDE";

#[test]
fn isolation_holds_for_container_root() {
    bbb_testing::needs!(Sandbox);
    run_as_root_of_a_container("exec $0 $1", "isolation::");
}

/// Container runtimes mask parts of /proc, and the kernel then refuses a new procfs mount.
#[tokio::test]
async fn masked_proc_in_a_container_is_reported() {
    bbb_testing::needs!(Sandbox);
    if std::env::var_os(INSIDE).is_none() {
        let cover = "mount --bind /proc/sys /proc/sys && mount -o remount,bind,ro /proc/sys";
        let name = "masked_proc_in_a_container_is_reported";
        return run_as_root_of_a_container(&format!("{cover} && exec $0 $1"), name);
    }
    let rig = Rig::new(Mode::Auto).await;
    let features = rig.sandbox.features();
    assert_eq!(features.mode, Mode::None);
    let error = rig.sandbox.namespace_error().unwrap().to_string();
    assert!(error.contains("/proc: parts of"), "{error}");
    assert_eq!(rig.script("echo fine").await.stdout, "fine\n");
}
