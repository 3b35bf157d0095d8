//! Commands whose root is an unpacked image, and commands with another user.

use std::assert_matches;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use bbb_sandbox::{CacheMount, Error, ImageRoot, Mode, Request, Sandbox as _, User};

use crate::rig::{Rig, Staged};

/// Makes an image with nothing but the host's shell, `cat`, `id`, `ls` and their libraries.
fn image(rig: &Rig) -> PathBuf {
    let files = rig.path().join("image");
    let script = r#"mkdir -p bin etc sys && echo ID=tiny >etc/os-release && : >etc/hosts || exit
        for name in sh cat id ls; do
          cp -L /bin/$name bin/ && cp -L --parents $(ldd /bin/$name | grep -o '/[^ ]*') . || exit
        done"#;
    fs::create_dir(&files).unwrap();
    assert!(
        Command::new("sh").args(["-c", script]).current_dir(&files).status().unwrap().success()
    );
    files
}

fn in_image(rig: &Rig, files: &Path, script: &str) -> (Staged, Request) {
    let staged = rig.stage();
    let [upper, work] = ["image-upper", "image-work"].map(|name| staged.folder.join(name));
    fs::create_dir(&upper).and_then(|()| fs::create_dir(&work)).unwrap();
    let mut request = staged.script(&rig.sandbox, script);
    request.image = Some(ImageRoot { files: files.to_owned(), upper, work });
    (staged, request)
}

#[tokio::test]
async fn a_command_sees_its_image_and_the_next_one_sees_no_changes() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let files = image(&rig);
    let script = "cat /etc/os-release input; echo changed >/etc/os-release; ls /bin /sys; \
                  echo made >output; echo >/tmp/a >/dev/null >/dev/shm/a; cat /proc/self/comm; pwd";
    for point in ["/build", "/bbb-exec-root", "/home/me/work", "/tmp/work", "/usr/src"] {
        let (staged, mut request) = in_image(&rig, &files, script);
        fs::write(staged.lower().join("input"), "input\n").unwrap();
        request.mount_point = point.into();
        let finished = rig.run(&staged, request).await;
        let listing = "/bin:\ncat\nid\nls\nsh\n\n/sys:\ndevices\nfs";
        assert_eq!(finished.stdout, format!("ID=tiny\ninput\n{listing}\ncat\n{point}\n"));
        assert_eq!(finished.stderr, "");
        assert_eq!(fs::read_to_string(staged.upper().join("output")).unwrap(), "made\n");
    }
    assert!(!files.join("home").exists());
}

#[tokio::test]
async fn links_of_an_image_do_not_lead_to_the_node() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let files = image(&rig);
    for name in ["build", "tmp", "proc", "dev"] {
        symlink("/.folders/0", files.join(name)).unwrap();
        let (_, request) = in_image(&rig, &files, "true");
        let error = rig.sandbox.run(request).await.unwrap_err();
        assert_matches!(&error, Error::Setup { what, .. } if what.ends_with(name));
        fs::remove_file(files.join(name)).unwrap();
    }
    symlink("/.folders/0", files.join("store")).unwrap();
    let (staged, request) = in_image(&rig, &files, "ls /store/ || ls /.folders || ls /../usr/bin");
    let finished = rig.run(&staged, request).await;
    assert_eq!((finished.code(), finished.stdout.as_str()), (2, ""));
}

#[tokio::test]
async fn only_the_hosts_network_brings_the_hosts_names() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let files = image(&rig);
    let host = fs::read_to_string("/etc/hosts").unwrap();
    for (network, expected) in [(false, ""), (true, &host)] {
        let (staged, mut request) = in_image(&rig, &files, "cat /etc/hosts");
        request.network =
            if network { bbb_sandbox::Network::Host } else { bbb_sandbox::Network::Loopback };
        assert_eq!(rig.run(&staged, request).await.stdout, expected);
    }
}

#[tokio::test]
async fn another_user_owns_the_files_and_has_no_capabilities() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    for (uid, gid) in [(0, 0), (205_001, 7)] {
        let staged = rig.stage();
        let script = "id -u; id -g; touch a; stat -c %u:%g a; grep CapEff /proc/self/status";
        let mut request = staged.script(&rig.sandbox, script);
        request.user = User { uid, gid };
        let expected = format!("{uid}\n{gid}\n{uid}:{gid}\nCapEff:\t0000000000000000\n");
        assert_eq!(rig.run(&staged, request).await.stdout, expected);
    }
}

#[tokio::test]
async fn images_and_users_are_refused_without_namespaces() {
    let rig = Rig::new(Mode::None).await;
    let (staged, with_image) = in_image(&rig, rig.path(), "true");
    let as_root = Request { user: User { uid: 0, gid: 0 }, ..staged.script(&rig.sandbox, "true") };
    for request in [with_image, as_root] {
        assert_matches!(rig.sandbox.run(request).await, Err(Error::Invalid(_)));
    }
}

#[tokio::test]
async fn caches_and_host_folders_are_mounted_through_the_links_of_an_image() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::configured(|config| {
        config.extra_system_folders = vec!["/usr/bin".into()];
        config.image_folders = vec!["/usr/bin".into()];
        config.cache_points = vec!["/kept/files".into()];
    })
    .await;
    let files = image(&rig);
    let cache = CacheMount { folder: rig.path().join("cache"), point: "/kept/files".into() };
    fs::create_dir(&cache.folder).unwrap();
    let with_link_to = |target: &str| {
        let _ = fs::remove_file(files.join("kept"));
        symlink(target, files.join("kept")).unwrap();
        let script = "echo kept >/etc/files/a; echo /usr/bin/en[v]; [ /build -ef . ] && pwd -P; : >/usr/bin/new";
        let (staged, request) = in_image(&rig, &files, script);
        (
            staged,
            Request {
                caches: vec![cache.clone()],
                mount_point: "/bbb-exec-root".into(),
                ..request
            },
        )
    };
    let (staged, request) = with_link_to("/etc");
    let finished = rig.run(&staged, request).await;
    assert_eq!(finished.stdout, "/usr/bin/env\n/bbb-exec-root\n");
    assert!(finished.stderr.contains("Read-only"), "{}", finished.stderr);
    assert_eq!(fs::read_to_string(cache.folder.join("a")).unwrap(), "kept\n");
    for target in ["/.folders/0", "/proc/1/cwd"] {
        let outcome = rig.sandbox.run(with_link_to(target).1).await;
        assert_matches!(outcome, Err(Error::Setup { .. }), "{target}: {outcome:?}");
    }
    assert!(!rig.path().join("files").exists());
}
