//! A FUSE file system above the lower layers, and what happens when it fails.

use std::assert_matches;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};

use bbb_sandbox::{Error, Request, Sandbox as _, TopLayer};

use crate::rig::{Rig, Staged};

/// An empty file system that notes the names it is asked for, and ends at the name `fatal`.
#[derive(Default)]
struct Spy(Mutex<Vec<String>>);

impl TopLayer for Spy {
    fn serve(self: Arc<Self>, device: OwnedFd) -> io::Result<()> {
        std::thread::spawn(move || self.answer(device.into()));
        Ok(())
    }
}

impl Spy {
    /// The layouts are those of `linux/fuse.h`.
    fn answer(&self, mut device: File) -> io::Result<()> {
        let words =
            |words: &[u32]| words.iter().flat_map(|it| it.to_ne_bytes()).collect::<Vec<_>>();
        let mut request = vec![0; 1 << 16];
        loop {
            let length = device.read(&mut request)?;
            let (error, body) = match request[4] {
                // LOOKUP
                1 if request[40..length] == *b"fatal\0" => return Ok(()),
                1 => {
                    self.0
                        .lock()
                        .unwrap()
                        .push(String::from_utf8_lossy(&request[40..length - 1]).into());
                    (libc::ENOENT, Vec::new())
                }
                // GETATTR: the mode, the links, the owner and the group.
                3 => (0, words(&[&[0; 19][..], &[0o40755, 1, 1000, 1000, 0, 0, 0]].concat())),
                // STATFS: the longest name.
                17 => (0, words(&[&[0; 11][..], &[255], &[0; 8]].concat())),
                // INIT: the version.
                26 => (0, words(&[&[7, 31][..], &[0; 14]].concat())),
                _ => (libc::ENOSYS, Vec::new()),
            };
            let head = words(&[16 + body.len() as u32, (-error).cast_unsigned()]);
            device.write_all(&[&head, &request[8..16], &body].concat())?;
        }
    }
}

fn request(rig: &Rig, staged: &Staged, script: &str, layer: &Arc<Spy>) -> Request {
    fs::write(staged.lower().join("input"), "text").unwrap();
    Request { top_layer: Some(Arc::clone(layer) as _), ..staged.script(&rig.sandbox, script) }
}

#[tokio::test]
async fn the_layer_is_asked_for_every_name_and_the_command_cannot_reach_it() {
    bbb_testing::needs!(Sandbox, Fuse);
    let rig = Rig::configured(|config| config.top_layers = true).await;
    let (staged, layer) = (rig.stage(), Arc::default());
    let script = "cat input; test -e absent; test -e /dev/fuse && echo device; grep fuse /proc/mounts; ls /proc/$$/fd";
    let finished = rig.run(&staged, request(&rig, &staged, script, &layer)).await;
    assert_eq!(finished.stdout, "text0\n1\n2\n", "{finished:?}");
    assert_eq!(*layer.0.lock().unwrap(), ["input", "absent"]);
}

#[tokio::test]
async fn a_layer_that_ends_early_is_a_fault_whatever_the_exit_code() {
    bbb_testing::needs!(Sandbox, Fuse);
    let rig = Rig::configured(|config| config.top_layers = true).await;
    let staged = rig.stage();
    let script = "test -e fatal; test -e input || echo wrong";
    let ran = rig.sandbox.run(request(&rig, &staged, script, &Arc::default())).await;
    assert_eq!(staged.stdout(), "wrong\n");
    assert_matches!(ran, Err(Error::TopLayer(_)));
}

#[tokio::test]
async fn a_sandbox_without_the_device_runs_no_command_that_needs_a_layer() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::configured(|_| {}).await;
    let staged = rig.stage();
    let ran = rig.sandbox.run(request(&rig, &staged, "echo ran", &Arc::default())).await;
    assert_matches!(&ran, Err(Error::Setup { what, .. }) if what == "open /dev/fuse");
    assert_eq!(staged.stdout(), "");
}
