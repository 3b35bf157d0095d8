//! The edits of `setup buck2 --write` in real folders. The suite `buck2` gives them to Buck2.

use tempfile::TempDir;

use super::*;
use crate::setup::tests::{read, workspace};

/// Returns the warnings.
fn set_up(root: &TempDir) -> anyhow::Result<String> {
    let cluster = Cluster {
        address: Address { host: "node".into(), port: 1, is_tls: true },
        instance: "",
        needs_token: false,
        has_private_ca: true,
        properties: [("Pool", "large")].into(),
    };
    let project = Project::read(root.path(), "remote")?;
    for change in project.changes(&cluster) {
        change.write()?;
    }
    Ok(project.conflicts(&cluster).join("\n"))
}

proptest::proptest! {
    #![proptest_config(proptest::test_runner::Config::with_cases(32))]
    #[test]
    fn follows_the_projects_settings_however_they_are_saved(
        mark in "\u{feff}?", pad in "[ \t]{0,2}", end in "\r?\n", comment in "[#;][ -Z]*",
    ) {
        let lines = [
            "[cells]", &comment, "shop = .", "<?file:absent>", "<file:more/names>",
            "[build]", "execution_platforms = \\", "shop//:own",
        ];
        let own = mark + &lines.join(&format!("{pad}{end}{pad}"));
        let root = workspace(&[(FILE, &own), ("more/names", "[buildfile]\nname=TARGETS, BUCK")]);
        // The second run must not take the block for the project's choice.
        for _ in 0..2 {
            assert_eq!(set_up(&root).unwrap().lines().count(), 1);
            let text = read(&root, FILE);
            assert!(text.starts_with(&own) && text.matches("shop//remote:cluster").count() == 1);
            assert!(read(&root, "remote/TARGETS").contains(r#"base = "shop//:own""#));
        }
    }
}

#[test]
fn names_each_conflict() {
    for (name, text, expected) in [
        (".buckconfig.d/a", "[buck2_re_client]\ncas_address=secret", "overrides your buck2_re_"),
        (".buckconfig.d/a", "[buck2_re_client]\nhttp_headers=a:secret", "will send your"),
        (".buckconfig.d/a", "[build]\nexecution_platforms=root//:a", "executor_config"),
        (".buckconfig.local", "[build]\nexecution_platforms=root//:a", "overrides the cluster's"),
        (".buckconfig.local", "[buck2]\ndigest_algorithms=BLAKE3", "to SHA256"),
    ] {
        let root = workspace(&[(FILE, "[buck2_re_client]\ntls = true"), (name, text)]);
        let report = set_up(&root).unwrap();
        assert!(report.contains(expected) && !report.contains("secret"), "{text}: {report}");
        assert_eq!(report.lines().count(), 1, "{text}: {report}");
    }
}

#[test]
fn changes_nothing_if_it_refuses() {
    for (text, other, expected) in
        [("<file:.buckconfig>", "a", "or itself"), ("", "remote/main.c", "--package")]
    {
        let root = workspace(&[(FILE, text), (other, "")]);
        assert!(set_up(&root).unwrap_err().to_string().contains(expected));
        assert_eq!(read(&root, FILE), text);
    }
}

#[test]
fn a_cell_is_not_the_root() {
    let files = [FILE, "a/.buckconfig", "a/cell/.buckconfig", "a/b/.buckconfig", "a/b/.buckroot"];
    let home = workspace(&files.map(|it| (it, "")));
    for (here, root) in [("a/cell", "a"), ("a/b", "a/b")] {
        let [here, root] = [here, root].map(|it| home.path().join(it));
        assert_eq!(root_around(&here, Some(home.path())), Some(&*root));
    }
}
