//! `Control`: a spawned command is stopped, continued and measured.

use std::assert_matches;

use bbb_sandbox::{Error, Mode, Sandbox, Spawned};

use crate::{
    rig::{Rig, Staged},
    spawning::{SERVER, call},
};

async fn spawn(rig: &Rig, staged: &Staged) -> Spawned {
    rig.sandbox.spawn(staged.script(&rig.sandbox, SERVER)).await.unwrap()
}

#[tokio::test]
async fn a_suspended_command_rests_and_its_open_folders_are_known() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let mut server = spawn(&rig, &rig.stage()).await;
    let script =
        "cd /tmp; mkdir a b c; exec 7<a; cd b; while :; do :; done & echo $(stat -c %i ../?)";
    let inodes = call(&mut server, script).await;
    let open = server.control.suspend().await.unwrap();
    let is_open = |inode: &str| open.inodes.contains(&inode.parse().unwrap());
    assert_eq!(inodes.split(' ').map(is_open).collect::<Vec<_>>(), [true, true, false]);
    assert!(!open.has_watches);
    while server.control.idle_context_switches().await.unwrap().is_none() {}
    server.control.resume().await.unwrap();
    assert_eq!(server.control.idle_context_switches().await.unwrap(), None);
}

#[tokio::test]
async fn processor_time_counts_children() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let mut server = spawn(&rig, &rig.stage()).await;
    let spin = "until read -r _ _ _ _ _ _ _ _ _ _ _ _ _ user system _ </proc/self/stat && \
                [ $((user + system)) -ge 20 ]; do :; done";
    call(&mut server, &format!("({spin}); echo")).await;
    let sample = server.control.measure().await.unwrap();
    assert!((180..400).contains(&(sample.user + sample.system).as_millis()), "{sample:?}");
}

#[tokio::test]
async fn without_namespaces_there_is_no_control() {
    let rig = Rig::new(Mode::None).await;
    let mut server = spawn(&rig, &rig.stage()).await;
    assert_matches!(server.control.suspend().await, Err(Error::Lost));
}
