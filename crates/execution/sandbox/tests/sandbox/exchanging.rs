//! `Control`: a spawned command gets one exec root after another.

use std::fs;
use std::os::unix::fs::symlink;

use bbb_sandbox::{Error, MAX_EXCHANGED_ENTRIES, Mode, Sandbox, Spawned};

use crate::rig::{Rig, Staged};
use crate::spawning::{SERVER, call};

/// Stages files that each hold `content`.
fn stage(rig: &Rig, paths: &[&str], content: &str) -> Staged {
    let staged = rig.stage();
    for path in paths.iter().map(|path| staged.lower().join(path)) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    staged
}

async fn spawn(rig: &Rig, staged: &Staged, working_directory: &str) -> Spawned {
    let mut request = staged.script(&rig.sandbox, SERVER);
    request.working_directory = working_directory.into();
    rig.sandbox.spawn(request).await.unwrap()
}

async fn attach(rig: &Rig, server: &mut Spawned, staged: &Staged) -> Result<(), Error> {
    server.control.attach(&staged.script(&rig.sandbox, "").root).await.map(|_| ())
}

#[tokio::test]
async fn a_command_sees_only_its_current_exec_root() {
    let rig = Rig::new(Mode::Namespaces).await;
    let first = stage(&rig, &["top", "old/a", "main/out/a", "main/old"], "1");
    let second = stage(&rig, &["top", "new/a", "main/out/b"], "2");
    symlink("../top", second.lower().join("main/link")).unwrap();
    let mut server = spawn(&rig, &first, "main").await;
    let list = "echo $(find .. -mindepth 1 | sort) $(cat ../top)";
    let expected = "../main ../main/old ../main/out ../main/out/a ../old ../old/a ../top 1";
    assert_eq!(call(&mut server, list).await, expected);
    call(&mut server, "echo one >out/made; mkdir -p left/over; touch ../left; echo").await;
    assert!(server.control.detach().await.unwrap().resident_bytes > 0);
    attach(&rig, &mut server, &second).await.unwrap();
    let expected = "../main ../main/link ../main/out ../main/out/b ../new ../new/a ../top 2";
    assert_eq!(call(&mut server, list).await, expected);
    assert_eq!(
        call(&mut server, "cat link >out/made; echo $(pwd -P) $(ls /.folders/0)").await,
        "/build/main"
    );
    server.control.detach().await.unwrap();
    let made = |staged: &Staged| fs::read_to_string(staged.upper().join("main/out/made")).unwrap();
    assert_eq!([made(&first), made(&second)], ["one\n", "2"]);
}

#[tokio::test]
async fn an_earlier_exec_root_is_read_only_through_a_kept_descriptor() {
    let rig = Rig::new(Mode::Namespaces).await;
    let [first, second] = [(); 2].map(|()| stage(&rig, &["out/a"], "1"));
    let mut server = spawn(&rig, &first, "").await;
    let write = "touch /proc/self/fd/7/made$((count += 1)) 2>/dev/null; echo $?";
    assert_eq!(call(&mut server, &format!("exec 7<out; {write}")).await, "0");
    server.control.detach().await.unwrap();
    attach(&rig, &mut server, &second).await.unwrap();
    assert_eq!(call(&mut server, write).await, "1");
    assert_eq!(fs::read_dir(first.upper().join("out")).unwrap().count(), 1);
    assert_eq!(
        call(&mut server, "ls /proc/1/root/ /proc/1/fd/ 2>/dev/null | grep -c :").await,
        "0"
    );
}

#[tokio::test]
async fn a_file_that_is_open_for_writing_prevents_detaching() {
    let rig = Rig::new(Mode::Namespaces).await;
    let mut server = spawn(&rig, &stage(&rig, &["out/a"], "1"), "").await;
    call(&mut server, "exec 7>out/log; echo").await;
    let error = server.control.detach().await.unwrap_err();
    let is_busy =
        matches!(&error, Error::Setup { source, .. } if source.raw_os_error() == Some(libc::EBUSY));
    assert!(is_busy, "{error:?}");
}

#[tokio::test]
async fn processor_time_counts_children() {
    let rig = Rig::new(Mode::Namespaces).await;
    let mut server = spawn(&rig, &rig.stage(), "").await;
    let spin = "until read -r _ _ _ _ _ _ _ _ _ _ _ _ _ user system _ </proc/self/stat && \
                [ $((user + system)) -ge 20 ]; do :; done";
    call(&mut server, &format!("({spin}); echo")).await;
    let sample = server.control.measure().await.unwrap();
    assert!((180..400).contains(&(sample.user + sample.system).as_millis()), "{sample:?}");
}

#[tokio::test]
async fn roots_that_cannot_be_shown_are_refused() {
    let rig = Rig::new(Mode::Namespaces).await;
    let linked = rig.stage();
    symlink("/.folders/0", linked.lower().join("main")).unwrap();
    let wide = stage(&rig, &["main/a"], "");
    (0..MAX_EXCHANGED_ENTRIES)
        .for_each(|n| fs::write(wide.lower().join(n.to_string()), "").unwrap());
    for (staged, errno) in [(linked, libc::ENOTDIR), (wide, libc::E2BIG)] {
        let mut server = spawn(&rig, &stage(&rig, &["main/a"], ""), "main").await;
        call(&mut server, "echo").await;
        server.control.detach().await.unwrap();
        let error = attach(&rig, &mut server, &staged).await.unwrap_err();
        let is_expected =
            matches!(&error, Error::Setup { source, .. } if source.raw_os_error() == Some(errno));
        assert!(is_expected, "{error:?}");
    }
}

#[tokio::test]
async fn without_namespaces_there_is_no_control() {
    let rig = Rig::new(Mode::None).await;
    let mut server = spawn(&rig, &rig.stage(), "").await;
    assert!(matches!(server.control.detach().await, Err(Error::Lost)));
}
