//! What actions see of the host's `/etc` and `/opt`. The "host" is a mount namespace of the test.

use std::env;
use std::process::Command;

use bbb_sandbox::Mode;

use crate::rig::{Rig, until};
use crate::unprivileged::INSIDE;

/// Each secret is readable by all users.
const HOST: &str = "mount -t tmpfs none /run; mkdir /run/etc /run/work
    mount -t overlay none -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work /etc
    mount -t tmpfs -o mode=755 none /opt; umask 022
    put() { mkdir -p ${2%/*}; rm -f $2; echo $1 >$2; }
    for f in /etc/environment /etc/pip.conf /etc/apt/apt.conf.d/95proxy /etc/ssl/private/key /etc/shadow \
        /opt/loose /opt/shop/.env /opt/vendor/shop/.env /opt/app/.env; do put PLANTED $f; done
    for f in /etc/java-99/release /opt/tool/cc /opt/vendor/tool/cc /opt/app/cc /run/hosts; do put SHOWN $f; done
    chmod 755 /etc/ssl/private; ln -s shop /opt/current; mkdir /opt/shop/bin
    chown -R 1001 /opt/loose /opt/shop /opt/vendor/shop /opt/app/.env
    rm /etc/hosts; ln -s /run/hosts /etc/hosts
    exec $0 $1";

/// Runs `test` in such a host. Returns true in that run.
fn is_in_own_host(test: &str) -> bool {
    let is_inside = env::var_os(INSIDE).is_some();
    if !is_inside {
        bbb_testing::rerun(
            Command::new("unshare")
                .args(["--mount", "sh", "-ec", HOST])
                .args([env::current_exe().unwrap(), test.into()])
                .env(INSIDE, "1"),
        );
    }
    is_inside
}

fn on_host(script: &str) {
    assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success(), "{script}");
}

fn search(word: &str) -> String {
    format!("grep -rls {word} /etc /opt | sort | xargs")
}

async fn files_with(rig: &Rig, word: &str) -> String {
    rig.script(&search(word)).await.stdout.trim().to_owned()
}

#[tokio::test]
async fn shows_what_programs_need_of_etc_and_what_root_owns_of_opt() {
    bbb_testing::needs!(Root, Sandbox);
    if !is_in_own_host("shows_what_programs_need_of_etc") {
        return;
    }
    // The node's own key lies in a needed folder, which is behind a symlink.
    on_host(
        "mkdir -p /run/pki/java; echo PLANTED >/run/pki/java/key; rm -rf /etc/pki; ln -s /run/pki /etc/pki",
    );
    let rig = Rig::configured(|config| config.hidden = vec!["/etc/pki/java/key".into()]).await;
    assert_eq!(files_with(&rig, "PLANTED").await, "");
    assert_eq!(
        files_with(&rig, "SHOWN").await,
        "/etc/hosts /etc/java-99/release /opt/app/cc /opt/tool/cc /opt/vendor/tool/cc"
    );
    let script = "cat /etc/os-release; stat -c '%a %Y' /etc/ld.so.cache; awk 'BEGIN { print 1 }'";
    let plain = Command::new("sh").args(["-c", script]).output().unwrap();
    assert_eq!(rig.script(script).await.stdout.as_bytes(), plain.stdout);
}

#[tokio::test]
async fn an_extra_folder_shows_more_but_never_the_files_of_root() {
    bbb_testing::needs!(Root, Sandbox);
    if !is_in_own_host("an_extra_folder_shows_more") {
        return;
    }
    on_host("echo BINARY >/opt/shop/bin/cc");
    let rig = Rig::configured(|config| {
        config.extra_system_folders =
            ["/etc", "/opt/vendor", "/opt/current/bin"].map(Into::into).into();
        config.hidden = vec!["/etc/pip.conf".into()];
    })
    .await;
    assert_eq!(
        files_with(&rig, "PLANTED").await,
        "/etc/apt/apt.conf.d/95proxy /etc/environment /opt/vendor/shop/.env"
    );
    let script = "cat /opt/current/bin/cc; id -un
        for f in /etc/hosts /etc/passwd /etc/new /opt/new; do (echo >>$f) 2>/dev/null && echo $f; done";
    assert_eq!(rig.script(script).await.stdout, "BINARY\nbuild\n");
}

#[tokio::test]
async fn the_next_action_sees_a_change_and_a_running_one_no_new_secret() {
    bbb_testing::needs!(Root, Sandbox);
    if !is_in_own_host("the_next_action_sees_a_change") {
        return;
    }
    let rig = Rig::new(Mode::Namespaces).await;
    let staged = rig.stage();
    let script =
        format!("echo in; until test -e /tmp/go; do sleep 0.01; done; {}", search("PLANTED"));
    let changes = async {
        until(|| !staged.stdout().is_empty()).await;
        let launcher = rig.sandbox.launcher_process().await;
        on_host(
            "echo PLANTED >/etc/new.conf; mkdir /opt/new; echo PLANTED >/opt/new/.env; chown 1001 /opt/new",
        );
        assert_eq!(files_with(&rig, "PLANTED").await, "");
        assert_eq!(rig.sandbox.launcher_process().await, launcher, "nothing to show has changed");
        for (change, file) in [
            ("echo $W >>/run/hosts", "/etc/hosts"),
            ("echo $W >/etc/next; mv /etc/next /etc/services", "/etc/services"),
            ("mkdir /etc/python3.99; echo $W >/etc/python3.99/site", "/etc/python3.99/site"),
            ("rm -r /opt/tool; mkdir /opt/tool; echo $W >/opt/tool/cc", "/opt/tool/cc"),
        ] {
            on_host(&format!("W=CHANGED; {change}"));
            assert!(files_with(&rig, "CHANGED").await.contains(file), "{change}");
        }
        std::fs::write(staged.folder.join("tmp/go"), "").unwrap();
    };
    let (finished, ()) =
        tokio::join!(rig.run(&staged, staged.script(&rig.sandbox, &script)), changes);
    assert_eq!(finished.stdout, "in\n\n", "{}", finished.stderr);

    // This changes neither `/etc` nor `/opt` itself.
    on_host("chown 1001 /opt/vendor/tool");
    for attempt in 0.. {
        if !files_with(&rig, "SHOWN").await.contains("vendor") {
            break;
        }
        assert!(attempt < 600, "the new owner is never noticed");
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    }
}
