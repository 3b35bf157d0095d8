//! Isolation of actions from the host and from each other.

use std::assert_matches;
use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;

use bbb_sandbox::{Error, HostUser, Mode, Sandbox, Staging};

use crate::rig::Rig;

async fn with_namespaces() -> Rig {
    Rig::new(Mode::Namespaces).await
}

#[tokio::test]
async fn probe_reports_mode_staging_and_identity() {
    bbb_testing::needs!(Sandbox);
    let rig = with_namespaces().await;
    let features = rig.sandbox.features();
    println!("{features:?}");
    assert_eq!(features.mode, Mode::Namespaces);
    assert_eq!(features.overlay_refused.is_some(), features.staging == Staging::Plain);
    let user = rustix::process::geteuid().as_raw();
    assert_eq!(features.action_user == HostUser::Node(user), user != 0);
    let rig = Rig::new(Mode::None).await;
    let features = rig.sandbox.features();
    assert_eq!((features.staging, features.action_user), (Staging::Plain, HostUser::Node(user)));
    assert!(
        features.overlay_refused.as_ref().unwrap().contains("requires namespaces"),
        "{features:?}"
    );
    assert!(features.input_owner.is_err());
}

#[tokio::test]
async fn probes_protected_hard_links_without_overlays() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::configured(|config| config.overlays = false).await;
    let features = rig.sandbox.features();
    assert_eq!(features.staging, Staging::Plain);
    assert!(features.overlay_refused.as_ref().unwrap().contains("disabled"), "{features:?}");
    // Only root can give a file to somebody else.
    let is_mapped = matches!(features.action_user, HostUser::Unprivileged(_));
    assert_eq!(features.input_owner.is_ok(), is_mapped, "{features:?}");
    assert_eq!(rig.script("echo x >f; chmod 600 f; cat f").await.stdout, "x\n");
    let leftovers: Vec<_> =
        fs::read_dir(rig.path()).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(
        !leftovers.iter().any(|path| path.display().to_string().contains("trial")),
        "{leftovers:?}"
    );
}

#[tokio::test]
async fn host_files_are_invisible() {
    bbb_testing::needs!(Sandbox);
    let rig = with_namespaces().await;
    let secret = rig.path().join("secret");
    fs::write(&secret, "secret").unwrap();
    let finished =
        rig.script(&format!("cat {}; ls -A / /root /home /var /.folders", secret.display())).await;
    assert!(!finished.stdout.contains("secret"));
    for gone in ["root:", "home:"] {
        assert!(!finished.stdout.contains(gone), "{}", finished.stdout);
    }
    let finished = rig.script("ls -A / | tr '\\n' ' '; ls -A /.folders/* /run /tmp; pwd").await;
    println!("{}", finished.stdout);
    assert!(finished.stdout.trim_end().ends_with("/build"), "{}", finished.stdout);
    // Mounts under the exec root reveal no path of the host.
    let finished = rig.script("cat /proc/self/mounts /proc/self/mountinfo").await;
    assert!(
        !finished.stdout.contains(rig.path().file_name().unwrap().to_str().unwrap())
            || finished.stdout.contains("overlay")
    );
}

#[tokio::test]
async fn only_own_processes_are_visible() {
    bbb_testing::needs!(Sandbox);
    let rig = with_namespaces().await;
    let finished = rig.script("echo /proc/[0-9]*; hostname; id").await;
    let id = "uid=1000(build) gid=1000(build)";
    assert!(
        finished.stdout.starts_with(&format!("/proc/1 /proc/2\nlocalhost\n{id}")),
        "{}",
        finished.stderr
    );
}

#[tokio::test]
async fn there_is_no_network_but_loopback() {
    bbb_testing::needs!(Sandbox);
    let rig = with_namespaces().await;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let script = format!(
        "tail -n +3 /proc/net/dev | wc -l; (exec 3<>/dev/tcp/127.0.0.1/{port}) 2>/dev/null && echo reached || echo not"
    );
    let staged = rig.stage();
    let finished = rig.run(&staged, staged.program(&rig.sandbox, &["bash", "-c", &script])).await;
    assert_eq!(finished.stdout, "1\nnot\n");
    let staged = rig.stage();
    let mut request = staged.program(&rig.sandbox, &["bash", "-c", &script]);
    request.network = bbb_sandbox::Network::Host;
    assert!(rig.run(&staged, request).await.stdout.ends_with("reached\n"));
}

#[tokio::test]
async fn devices_are_minimal_and_work() {
    bbb_testing::needs!(Sandbox);
    let rig = with_namespaces().await;
    let finished = rig.script("ls /dev | tr '\\n' ' '; echo x >/dev/null; head -c 3 /dev/zero | wc -c; head -c 3 /dev/urandom | wc -c; echo y >/dev/shm/y; cat /dev/shm/y; echo z >/dev/full || echo full").await;
    assert_eq!(
        finished.stdout,
        "fd full null ptmx pts random shm stderr stdin stdout tty urandom zero 3\n3\ny\nfull\n",
        "{}",
        finished.stderr
    );
}

#[tokio::test]
async fn dangerous_calls_are_refused() {
    bbb_testing::needs!(Sandbox);
    let rig = with_namespaces().await;
    let finished = rig
        .script("unshare -U true && echo userns; unshare -m true && echo mountns; mount -t tmpfs x /tmp && echo mounted; umount /proc && echo unmounted; mknod b b 8 0 && echo device; dmesg | head -1; chroot . true && echo chroot; grep -h -e CapEff -e CapBnd -e NoNewPrivs -e Seccomp: /proc/self/status")
        .await;
    assert!(finished.stdout.starts_with("CapEff:\t0000000000000000\n"), "{}", finished.stdout);
    assert!(finished.stdout.contains("NoNewPrivs:\t1\nSeccomp:\t2\n"), "{}", finished.stdout);
}

#[tokio::test]
async fn system_folders_and_kernel_settings_cannot_be_changed() {
    bbb_testing::needs!(Sandbox);
    let rig = with_namespaces().await;
    let script = "for f in /usr/x /etc/x /x /dev/x /proc/sys/kernel/core_pattern /proc/sysrq-trigger /etc/shadow; do (echo a >>$f) 2>/dev/null && echo \"wrote $f\"; done; cat /etc/shadow 2>/dev/null; echo done";
    assert_eq!(rig.script(script).await.stdout, "done\n");
}

#[tokio::test]
async fn a_folder_of_the_host_is_seen_read_only_and_nothing_beside_it() {
    bbb_testing::needs!(Sandbox);
    let parent = tempfile::tempdir_in("/var/tmp").unwrap();
    let [shown, beside] = ["shown", "beside"].map(|name| parent.path().join(name));
    for folder in [parent.path(), &shown, &beside] {
        fs::create_dir_all(folder).unwrap();
        fs::set_permissions(folder, fs::Permissions::from_mode(0o777)).unwrap();
    }
    let rig = Rig::configured(|config| config.extra_system_folders = vec![shown]).await;
    let parent = parent.path().display();
    let script = format!("cd {parent}; ls; (echo harm >shown/file) 2>/dev/null || echo kept");
    let finished = rig.script(&script).await;
    assert_eq!(finished.stdout, "shown\nkept\n", "{}", finished.stderr);
}

#[tokio::test]
async fn inputs_cannot_be_changed() {
    bbb_testing::needs!(Sandbox);
    let rig = with_namespaces().await;
    if rig.sandbox.features().staging == Staging::Plain {
        return bbb_testing::skip("needs overlays");
    }
    let staged = rig.stage();
    let lower = staged.lower();
    fs::create_dir(lower.join("dir")).unwrap();
    for name in ["a", "b", "c", "dir/d", "dir/e"] {
        fs::write(lower.join(name), "input").unwrap();
        fs::set_permissions(lower.join(name), fs::Permissions::from_mode(0o444)).unwrap();
    }
    let script = "chmod -R 777 . ; echo harm >a; echo harm >>dir/d; ln b b2; echo harm >>b2; rm c; mv dir/e e; chmod 0 dir/d; rm -rf dir; mkdir dir; touch -d 1980-01-01 a; setfattr -n user.x -v y a; truncate -s 0 b; cat a b2; ls";
    let finished = rig.run(&staged, staged.script(&rig.sandbox, script)).await;
    assert_eq!(finished.stdout, "harm\na\nb\nb2\ndir\ne\n", "{}", finished.stderr);
    for name in ["a", "b", "c", "dir/d", "dir/e"] {
        let path = lower.join(name);
        assert_eq!(fs::read_to_string(&path).unwrap(), "input", "{name}");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o7777, 0o444, "{name}");
    }
    assert!(!lower.join("b2").exists() && !lower.join("e").exists());
    assert_eq!(fs::read_to_string(staged.upper().join("b2")).unwrap_or_default(), "");
}

#[tokio::test]
async fn exec_root_mounts_at_the_requested_path() {
    bbb_testing::needs!(Sandbox);
    let rig = with_namespaces().await;
    for point in [
        "/build",
        "/bbb-exec-root",
        "/home/x/y",
        "/opt",
        "/tmp/in/here",
        "/usr/local",
        "/var/tmp/in/here",
    ] {
        let staged = rig.stage();
        fs::create_dir(staged.lower().join("sub")).unwrap();
        fs::write(staged.lower().join("sub/in"), "input\n").unwrap();
        let mut request = staged.script(&rig.sandbox, "pwd; cat in; echo o >out");
        request.mount_point = point.into();
        request.working_directory = "sub".into();
        let finished = rig.run(&staged, request).await;
        let real = point.replace("/var/tmp", "/tmp");
        assert_eq!(finished.stdout, format!("{real}/sub\ninput\n"), "{}", finished.stderr);
    }
}

#[tokio::test]
async fn invalid_mount_points_are_rejected() {
    bbb_testing::needs!(Sandbox);
    let rig = with_namespaces().await;
    let long = format!("/{}", "x".repeat(256));
    let deep = "/x".repeat(2000);
    for point in ["/usr/none/x", "/etc/passwd", "/bin/none", "/a\0b", &long, &deep] {
        let staged = rig.stage();
        let mut request = staged.script(&rig.sandbox, "true");
        request.mount_point = point.into();
        let error = rig.sandbox.run(request).await.unwrap_err();
        assert_matches!(error, Error::Invalid(_), "{point}: {error:?}");
    }
}

/// Clients choose mount points. Unused ones are removed; those of running actions stay.
#[tokio::test]
async fn mount_point_count_is_bounded() {
    bbb_testing::needs!(Sandbox);
    let rig = with_namespaces().await;
    let at = |point: String, script: &str| {
        let staged = rig.stage();
        let mut request = staged.script(&rig.sandbox, script);
        request.mount_point = point.into();
        (staged, request)
    };
    let script = "echo in; until test -e /tmp/end; do sleep 0.01; done; ls -d /stays/a/b";
    let (staying, request) = at("/stays/a/b".into(), script);
    let stays = rig.run(&staying, request);
    let others = async {
        while staying.stdout().is_empty() {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
        let mut seen = String::new();
        // Each mount point has 1,001 directories, and the launcher removes unused ones at 1,024.
        for number in 0.. {
            let (staged, request) =
                at(format!("/q{number}{}", "/x".repeat(1000)), "ls -d /q* /stays");
            seen = rig.run(&staged, request).await.stdout;
            assert!(seen.contains(&format!("/q{number}\n")) && seen.contains("/stays\n"), "{seen}");
            // The launcher may not have reaped the earlier actions yet.
            if number > 1 && !seen.contains("/q0\n") {
                break;
            }
            assert!(number < 20, "{seen}");
        }
        fs::write(staying.folder.join("tmp/end"), "").unwrap();
        seen
    };
    let (finished, seen) = tokio::join!(stays, others);
    assert_eq!(finished.stdout, "in\n/stays/a/b\n", "{} {seen}", finished.stderr);
}

#[tokio::test]
async fn the_exec_root_may_be_the_whole_root() {
    bbb_testing::needs!(Sandbox);
    let rig = with_namespaces().await;
    let staged = rig.stage();
    for entry in ["bin", "lib", "lib64", "usr"] {
        let _ = std::os::unix::fs::symlink(format!("host/{entry}"), staged.lower().join(entry));
    }
    // A static program would do; the rig has none, so a copy of the shell with what it needs stands
    // for it.
    let copy = |from: &str| {
        let to = staged.lower().join("host").join(from.trim_start_matches('/'));
        fs::create_dir_all(to.parent().unwrap()).unwrap();
        fs::copy(from, to).unwrap();
    };
    copy("/bin/sh");
    for library in ["/lib/x86_64-linux-gnu/libc.so.6", "/lib64/ld-linux-x86-64.so.2"] {
        if fs::metadata(library).is_err() {
            return bbb_testing::skip(bbb_testing::NOT_X86_64);
        }
        copy(library);
    }
    let mut request = staged.script(
        &rig.sandbox,
        "echo /*; echo >/new; echo >/tmp/t; test -e /proc/self && test -c /dev/null && pwd",
    );
    request.mount_point = "/".into();
    let finished = rig.run(&staged, request).await;
    assert_eq!(
        finished.stdout, "/bin /dev /host /lib /lib64 /proc /tmp /usr\n/\n",
        "{}",
        finished.stderr
    );
    assert!(staged.upper().join("new").exists() || staged.lower().join("new").exists());
}

#[tokio::test]
async fn actions_do_not_see_each_other() {
    bbb_testing::needs!(Sandbox);
    let rig = with_namespaces().await;
    rig.script("echo mine >/tmp/x; echo mine >/dev/shm/x; echo mine >/build/x; ipcmk -M 100 >/dev/null; hostname other").await;
    let finished = rig.script("ls -A /tmp /dev/shm /build; ipcs -m | grep -c 0x; hostname").await;
    assert_eq!(
        finished.stdout, "/build:\n\n/dev/shm:\n\n/tmp:\n0\nlocalhost\n",
        "{}",
        finished.stderr
    );
}

#[tokio::test]
async fn the_unique_exec_root_changes_nothing_else_that_a_command_sees() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let script = "ls -A / /dev /run /sys /var/ /.folders/*| grep -vx bbb-exec-root; cat /etc/passwd; \
                  touch /new /dev/new /run/new /var/new /.folders/new /usr/new /var/tmp/new /build/new 2>&1; ls";
    let staged = rig.stage();
    let mut request = staged.script(&rig.sandbox, script);
    request.mount_point = bbb_sandbox::UNIQUE_MOUNT_POINT.into();
    let seen = rig.run(&staged, request).await.stdout;
    assert_eq!(seen, rig.script(script).await.stdout);
    assert!(seen.ends_with("\nnew\n"), "{seen}");
}
