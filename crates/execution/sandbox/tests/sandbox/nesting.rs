//! Commands that create namespaces of their own.

use bbb_sandbox::Mode;

use crate::rig::Rig;

const NESTED: &str = "unshare --user --map-root-user --mount --net --pid --fork --mount-proc sh -c";

#[tokio::test]
async fn namespaces_need_the_operators_consent() {
    bbb_testing::needs!(Sandbox);
    let script = format!("{NESTED} 'mount -t tmpfs none /tmp && echo $$ $(id -u)'");
    assert_eq!(Rig::new(Mode::Namespaces).await.script(&script).await.stdout, "");
    let rig = Rig::configured(|config| config.nested_namespaces = true).await;
    assert_eq!(rig.script(&script).await.stdout, "1 0\n");
}

#[tokio::test]
async fn a_nested_namespace_cannot_undo_the_sandboxs_mounts() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::configured(|config| config.nested_namespaces = true).await;
    let attempts = "umount -l /usr && echo unmounted; \
                    mount -o remount,bind,rw /usr && echo writable; ls /.folders/0; echo tried";
    assert_eq!(rig.script(&format!("{NESTED} '{attempts}'")).await.stdout, "tried\n");
}
