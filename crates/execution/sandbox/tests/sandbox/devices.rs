//! Devices that the operator offers, and that a command gets when it asks.

use std::assert_matches;
use std::path::{Path, PathBuf};
use std::process::Command;

use bbb_sandbox::{Config, Error, Mode, Sandbox as _, StartError};

use crate::rig::{Rig, launcher};

/// Makes a copy of `/dev/zero` that only a group may open, as `/dev/kvm` usually is.
fn make_device(folder: &Path) -> PathBuf {
    let device = folder.join("card");
    let script = "chmod 755 . && mknod -m 660 card c 1 5 && chgrp 4242 card";
    assert!(
        Command::new("sh").args(["-c", script]).current_dir(folder).status().unwrap().success()
    );
    device
}

#[tokio::test]
async fn only_a_command_that_asks_sees_a_device() {
    bbb_testing::needs!(Root, Sandbox);
    let folder = tempfile::tempdir_in("/dev").unwrap();
    let device = make_device(folder.path());
    let rig = Rig::configured(|config| config.devices = vec![device.clone()]).await;
    let script = format!(
        "for it in {} /dev/zero; do head -c 3 $it | wc -c; done; ls /.folders/devices; echo >/dev/shm/a",
        device.display()
    );
    assert_eq!(rig.script(&script).await.stdout, "0\n3\n");
    let staged = rig.stage();
    let mut request = staged.script(&rig.sandbox, &script);
    request.devices = vec![device];
    let finished = rig.run(&staged, request.clone()).await;
    assert_eq!((finished.code(), finished.stdout.as_str()), (0, "3\n3\n"), "{finished:?}");
    request.devices = vec!["/dev/full".into()];
    assert_matches!(rig.sandbox.run(request).await, Err(Error::Invalid(_)));
}

#[tokio::test]
async fn a_device_that_actions_cannot_open_stops_the_start() {
    bbb_testing::needs!(Sandbox);
    for device in ["/dev/absent", "/dev/shm"] {
        let folder = tempfile::tempdir().unwrap();
        let config = Config {
            mode: Mode::Auto,
            devices: vec![device.into()],
            launcher: Some(launcher()),
            ..Config::new(folder.path().to_owned())
        };
        let error = bbb_sandbox::start(config).await.err().unwrap();
        assert_matches!(&error, StartError::Show { what, .. } if what.ends_with(device));
    }
}
