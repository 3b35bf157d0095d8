//! The node's own folders and secrets inside folders that actions see.

use std::assert_matches;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use bbb_sandbox::{Config, Error, Mode, Sandbox, StartError};

use crate::rig::{Rig, until};

/// A folder of the host that actions see.
struct VisibleFolder(tempfile::TempDir);

impl VisibleFolder {
    fn new() -> Self {
        // Actions have a /tmp of their own.
        let folder = tempfile::tempdir_in("/var/tmp").unwrap();
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755)).unwrap();
        Self(folder)
    }

    fn at(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn write(&self, path: &str, content: &str) {
        fs::create_dir_all(self.at(path).parent().unwrap()).unwrap();
        fs::write(self.at(path), content).unwrap();
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.at(from), self.at(to)).unwrap();
    }

    async fn rig(&self, hidden: &[&str]) -> Rig {
        Rig::configured(|config| {
            config.extra_system_folders = vec![self.0.path().to_owned()];
            config.hidden = hidden.iter().map(|path| self.at(path)).collect();
        })
        .await
    }

    /// A script that prints the content of all files, in order.
    fn reader(&self) -> String {
        format!("find {} -type f -exec cat {{}} + | sort", self.0.path().display())
    }

    async fn read(&self, rig: &Rig) -> String {
        rig.script(&self.reader()).await.stdout
    }
}

#[tokio::test]
async fn hides_folders_files_and_their_backups_but_not_their_neighbours() {
    bbb_testing::needs!(Sandbox);
    let visible = VisibleFolder::new();
    for secret in ["store/blob", "key", "key~", ".key.swp", "deep/token", "deep/bucket/object"] {
        visible.write(secret, "secret\n");
    }
    visible.write("key.h", "header\n");
    visible.write("deep/tools/cc", "tool\n");
    symlink("deep/token", visible.at("link")).unwrap();
    symlink("deep/tools/cc", visible.at("cc")).unwrap();
    let rig = visible.rig(&["store", "key", "link", "deep/bucket", "absent"]).await;
    assert_eq!(visible.read(&rig).await, "header\ntool\n");
    let script = format!(
        "cd {}; cat cc; for f in new key.h store/new deep/tools/new; do (echo >>$f) 2>/dev/null && echo $f; done",
        visible.at("").display()
    );
    assert_eq!(rig.script(&script).await.stdout, "tool\n");
}

#[tokio::test]
async fn a_secret_that_is_replaced_stays_hidden_from_a_running_action() {
    bbb_testing::needs!(Sandbox);
    let visible = VisibleFolder::new();
    visible.write("key", "secret\n");
    visible.write("tool", "tool\n");
    let rig = visible.rig(&["key"]).await;
    let staged = rig.stage();
    let script =
        format!("echo in; until test -e /tmp/go; do sleep 0.01; done; {}", visible.reader());
    let rotation = async {
        until(|| !staged.stdout().is_empty()).await;
        visible.write("next", "next secret\n");
        visible.rename("next", "key");
        // Another launcher takes over once the folder has settled, and the first keeps its action.
        visible.write("added", "added\n");
        for attempt in 0.. {
            let content = visible.read(&rig).await;
            if content != "tool\n" {
                assert_eq!(content, "added\ntool\n");
                break;
            }
            assert!(attempt < 600, "the new file is never shown");
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
        fs::write(staged.folder.join("tmp/go"), "").unwrap();
    };
    let (finished, ()) =
        tokio::join!(rig.run(&staged, staged.script(&rig.sandbox, &script)), rotation);
    assert_eq!(finished.stdout, "in\ntool\n", "{}", finished.stderr);
}

#[tokio::test]
async fn a_secret_stays_hidden_when_its_link_or_folder_is_replaced_or_it_appears_late() {
    bbb_testing::needs!(Sandbox);
    let visible = VisibleFolder::new();
    visible.write("tool", "tool\n");
    visible.write("swapped/key", "secret\n");
    // The layout of a Kubernetes secret.
    visible.write("volume/..1/key", "secret\n");
    symlink("..1", visible.at("volume/..data")).unwrap();
    symlink("..data/key", visible.at("volume/key")).unwrap();
    let rig = visible.rig(&["volume/key", "swapped/key", "late/key"]).await;
    assert_eq!(visible.read(&rig).await, "tool\n");
    visible.write("volume/..2/key", "secret\n");
    symlink("..2", visible.at("volume/..next")).unwrap();
    visible.rename("volume/..next", "volume/..data");
    assert_eq!(visible.read(&rig).await, "tool\n");
    fs::remove_dir_all(visible.at("swapped")).unwrap();
    assert_eq!(visible.read(&rig).await, "tool\n");
    for secret in ["swapped/key", "late/key"] {
        visible.write(secret, "secret\n");
        assert_eq!(visible.read(&rig).await, "tool\n", "{secret}");
    }
}

async fn start_auto(change: impl FnOnce(&mut Config)) -> Result<Mode, StartError> {
    let folder = tempfile::tempdir().unwrap();
    let mut config = Config::new(folder.path().to_owned());
    config.launcher = Some(crate::rig::launcher());
    change(&mut config);
    Ok(bbb_sandbox::start(config).await?.features().mode)
}

#[tokio::test]
async fn a_folder_that_cannot_be_shown_is_an_error_and_never_a_reason_to_drop_the_sandbox() {
    bbb_testing::needs!(Sandbox);
    let visible = VisibleFolder::new();
    visible.write("closed/tools/cc", "");
    visible.write("bucket/tools/cc", "");
    let set_mode = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode));
    set_mode(&visible.at("closed"), 0).unwrap();
    for folder in ["closed/tools", "closed", "absent", "bucket", "bucket/tools"] {
        let started = start_auto(|config| {
            config.extra_system_folders = vec![visible.at(folder)];
            config.hidden = vec![visible.at("bucket")];
        });
        let error = started.await.unwrap_err();
        assert_matches!(&error, StartError::Show { what, .. } if what.ends_with(folder));
    }
    set_mode(&visible.at("closed"), 0o755).unwrap();
}

#[tokio::test]
async fn a_forbidden_network_is_refused_and_needs_namespaces() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::configured(|config| config.forbids_network = true).await;
    let mut request = rig.stage().script(&rig.sandbox, "true");
    request.network = bbb_sandbox::Network::Host;
    assert_matches!(rig.sandbox.run(request).await, Err(Error::Invalid(_)));
    let started = start_auto(|config| {
        config.mode = Mode::None;
        config.forbids_network = true;
    });
    assert_matches!(started.await, Err(StartError::Config(_)));
}
