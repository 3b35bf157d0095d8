//! The edits of `setup bazel --write` in real folders, and its script with this machine's shell and
//! compiler. The end-to-end suites `setup` and `toolchain` give the result to Bazel.

use std::{
    env, fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    process::Command,
};

use tempfile::TempDir;

use super::{
    bazel::WorkspaceFiles,
    files::UserFile,
    generate::RemoteBuildConfig,
    probe::{ImageTools, SCRIPT},
};
use crate::bazelrc::{BazelOptions, read_bazelrc};

const GCC: &str = "machine=x86_64\ncompiler=/usr/bin/gcc\nlacks=python3\nlacks=ld.lld\n";
const BUILD: &str = "remote/BUILD.bazel";
const MODULE: &str = "MODULE.bazel";

pub(super) fn workspace(files: &[(&str, &str)]) -> TempDir {
    let root = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = root.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    root
}

/// Writes the files for an image whose probe prints `facts`, and returns what is printed.
fn set_up(root: &TempDir, facts: &str) -> anyhow::Result<String> {
    set_up_named(root, facts, "remote")
}

fn set_up_named(root: &TempDir, facts: &str, name: &str) -> anyhow::Result<String> {
    let build = RemoteBuildConfig {
        name,
        fixed_compiler: Some("gcc"),
        server: "grpc://node:1".into(),
        origin: "http://node:1".into(),
        instance: &"team/a".parse()?,
        package: name,
        image: "docker://tools:1",
        properties: [("Pool", r#"a"b\"#), ("osfamily", "Linux")].into(),
        tools: ImageTools::parse(0, facts)?,
    };
    let files = WorkspaceFiles::read(root.path(), name, name)?;
    let warnings = files.conflicts(&build).into_iter().map(|it| Ok(it + "\n"));
    warnings.chain(files.changes(&build).iter().map(|it| it.write())).collect()
}

fn remote_options(root: &TempDir) -> BazelOptions {
    let lines = read_bazelrc(&root.path().join(".bazelrc")).unwrap();
    BazelOptions::with_servers(&lines).next().unwrap()
}

pub(super) fn read(root: &TempDir, name: &str) -> String {
    fs::read_to_string(root.path().join(name)).unwrap()
}

#[test]
fn keeps_the_users_lines_however_they_are_saved() {
    for own in
        ["build -c opt\n", "build -c opt", "build -c opt \\", "\u{feff}# a\r\nbuild -c opt", ""]
    {
        let root = workspace(&[(MODULE, ""), (".bazelrc", own)]);
        assert_eq!(set_up(&root, GCC).unwrap().matches("Wrote").count(), 6);
        let text = read(&root, ".bazelrc");
        assert!(text.starts_with(own), "{text}");
        let endings = if own.contains('\r') { text.lines().count() } else { 0 };
        assert_eq!(text.matches("\r\n").count(), endings, "{text:?}");
        let options = remote_options(&root);
        assert_eq!(options.config(), Some("remote"));
        assert_eq!(options.last("remote_instance_name"), Some("team/a"));
        assert!(!set_up(&root, GCC).unwrap().contains("Wrote"), "{own:?}");
    }
}

#[test]
fn a_new_block_goes_before_the_imports_that_end_the_file() {
    let import = "try-import %workspace%/user.bazelrc";
    for (before, after) in [
        ("", format!("{import}\n")),
        ("\u{feff}", import.to_owned()),
        ("build -c opt\n", format!("# Keep this last.\n  {import} # mine\n\n# The end")),
        ("\u{feff}# Flags\r\n\r\n", format!("{import}\r\n\r\ntry-import \\\r\n absent")),
        ("try-import absent\nbuild -c \\\n opt\n", format!("{import}\n")),
    ] {
        let own = format!("{before}{after}");
        let personal = "build:remote --jobs=7";
        let root = workspace(&[(MODULE, ""), (".bazelrc", &own), ("user.bazelrc", personal)]);
        for name in ["remote", "other"] {
            set_up_named(&root, GCC, name).unwrap();
        }
        let text = read(&root, ".bazelrc");
        assert!(text.starts_with(before) && text.ends_with(&after), "{text:?}");
        assert!(!own.contains('\r') || !text.replace("\r\n", "").contains('\n'), "{text:?}");
        assert_eq!(remote_options(&root).last("jobs"), Some("7"), "{text}");
        let report = set_up(&root, GCC).unwrap();
        assert!(!report.contains("Wrote") && !report.contains("try-import"), "{report}");
    }
}

#[test]
fn an_import_that_does_not_end_the_file_stays_before_the_block() {
    for own in
        ["try-import a\nbuild -c opt\n", "build --define \\\ntry-import=a\n", "# try-import a"]
    {
        let root = workspace(&[(MODULE, ""), (".bazelrc", own)]);
        set_up(&root, GCC).unwrap();
        assert!(read(&root, ".bazelrc").starts_with(own), "{own}");
    }
}

#[test]
fn a_block_after_the_last_import_stays_there_with_a_warning() {
    let own = "try-import a\n\n# BEGIN buildbuildbuild setup\n# END buildbuildbuild setup\n";
    let root = workspace(&[(MODULE, ""), (".bazelrc", own)]);
    assert!(set_up(&root, GCC).unwrap().contains("move that import to the end"));
    assert!(read(&root, ".bazelrc").starts_with("try-import a\n"));
}

#[test]
fn says_when_vendored_repositories_become_out_of_date() {
    let asks = |root: &TempDir, facts, name| {
        set_up_named(root, facts, name).unwrap().contains("run `bazel vendor` again")
    };
    let no_compiler = "machine=x86_64";
    for sign in [(".bazelrc", "common:offline --vendor_dir third/party"), ("v/VENDOR.bazel", "")] {
        let root = workspace(&[(MODULE, ""), sign]);
        let answers = [no_compiler, GCC, GCC, no_compiler, GCC].map(|it| asks(&root, it, "remote"));
        assert_eq!(answers, [false, true, false, true, true], "{sign:?}");
        assert!(!asks(&root, GCC, "other"));
    }
    for own in ["", "common --vendor_dir=v --experimental_repo_remote_exec"] {
        assert!(!asks(&workspace(&[(MODULE, ""), (".bazelrc", own)]), GCC, "remote"), "{own}");
    }
}

#[test]
fn a_later_run_replaces_only_its_block() {
    let root = workspace(&[(MODULE, "")]);
    let fresh = workspace(&[(MODULE, "")]);
    set_up(&root, GCC).unwrap();
    let edited = |text: String| format!("\u{feff}{text}# mine").replace('\n', "\r\n");
    for name in [BUILD, ".bazelrc"] {
        fs::write(root.path().join(name), edited(read(&root, name))).unwrap();
    }
    for root in [&root, &fresh] {
        set_up(root, &GCC.replace("x86_64", "aarch64")).unwrap();
    }
    for name in [BUILD, ".bazelrc"] {
        assert_eq!(read(&root, name), edited(read(&fresh, name)));
    }
}

proptest::proptest! {
    #![proptest_config(proptest::test_runner::Config::with_cases(32))]
    #[test]
    fn keeps_any_bytes(own in proptest::collection::vec(1u8.., 0..200), end in "[\r\n]{0,2}") {
        let own = [own, end.into()].concat();
        let root = workspace(&[]);
        let path = root.path().join("file");
        fs::write(&path, &own).unwrap();
        let [first, second, third] = ["a\n", "longer\n", "a\n"].map(|lines| {
            UserFile::read(root.path(), "file", "a").unwrap().with_block(Some(lines.into())).write().unwrap();
            fs::read(&path).unwrap()
        });
        assert!(second.starts_with(&own) && first != second && first == third);
    }

    #[test]
    fn reads_any_module_file(text in r#"(bazel_dep\(|register_toolchains\(|name=|[ä"'\\#\n()]){0,30}"#) {
        WorkspaceFiles::read(workspace(&[(MODULE, &text)]).path(), "remote", "remote").unwrap();
    }
}

#[test]
fn refuses_files_that_it_would_damage() {
    let block = "# BEGIN buildbuildbuild setup\n# END buildbuildbuild setup\n";
    for (name, text, expected) in [
        (BUILD, "# mine", "--package"),
        ("remote/BUILD", "", "--package"),
        ("remote/client.cc", "", "--package"),
        ("remote", "", "--package"),
        (".bazelrc", "# BEGIN buildbuildbuild setup\nbuild -c opt\n", "one line"),
        (".bazelrc", &block.repeat(2), "one line"),
        (".bazelrc", "b\0u\0", "UTF-16"),
        (".bazelrc/file", "", "not a regular file"),
        (MODULE, "include('//:MODULE.bazel')", "or itself"),
    ] {
        let root = workspace(&[(name, text)]);
        let error = format!("{:#}", set_up(&root, GCC).unwrap_err());
        assert!(error.contains(expected), "{name}: {error}");
    }
}

#[test]
fn keeps_a_link_and_the_mode_of_its_target() {
    let root = workspace(&[("WORKSPACE", ""), ("tools/rc", "")]);
    let target = root.path().join("tools/rc");
    fs::set_permissions(&target, fs::Permissions::from_mode(0o640)).unwrap();
    symlink("tools/rc", root.path().join(".bazelrc")).unwrap();
    set_up(&root, GCC).unwrap();
    assert!(read(&root, "tools/rc").contains("--remote_executor"));
    assert_eq!(target.metadata().unwrap().permissions().mode() & 0o777, 0o640);
    assert!(!root.path().join(MODULE).exists());
}

#[test]
fn adds_no_module_and_uses_the_workspaces_names() {
    for (own, repository) in [
        ("", ""),
        ("# bazel_dep(name = 'rules_cc')", ""),
        (r#""""a " \""" bazel_dep(name = "rules_cc")""""#, ""),
        ("git_override(module_name = 'rules_cc')\nbazel_dep(name = 'rules_cc2')", ""),
        ("bazel_dep(name = 'rules_cc', repo_name = None)", ""),
        (
            "\u{feff}bazel_dep (\r\n version = V, # it's (new)\r\n name=\"rules_cc\",\r\n)",
            "rules_cc",
        ),
        ("include('//deps:cc.MODULE.bazel')", "cc"),
    ] {
        let included = "bazel_dep(name = 'rules_cc', repo_name = 'cc')";
        let root = workspace(&[(MODULE, own), ("deps/cc.MODULE.bazel", included)]);
        set_up(&root, GCC).unwrap();
        let text = read(&root, MODULE);
        assert!(!text.strip_prefix(own).unwrap().contains("bazel_dep"), "{own}");
        let name = format!("_RULES_CC = {repository:?}");
        assert!(read(&root, "remote/detection.bzl").contains(&name), "{own}");
    }
}

#[test]
fn a_workspace_with_its_own_compiler_must_choose() {
    let root = workspace(&[(MODULE, "bazel_dep(name = 'toolchains_llvm')")]);
    let files = WorkspaceFiles::read(root.path(), "remote", "remote").unwrap();
    assert!(files.compiler(None, "remote").unwrap_err().to_string().contains("--compiler=none"));
    assert_eq!(files.compiler(Some("none"), "remote").unwrap().as_deref(), Some("none"));
}

#[test]
fn describes_the_images_architecture() {
    let root = workspace(&[(MODULE, "")]);
    set_up(&root, "machine=aarch64\ncompiler=/llvm/bin/clang").unwrap();
    let text = read(&root, BUILD) + &read(&root, ".bazelrc");
    for part in [
        "cpu:aarch64",
        "--host_cpu=aarch64",
        r#""Arch": "arm64""#,
        r#""Pool": "a\"b\\""#,
        ":cc-compiler-aarch64",
    ] {
        assert!(text.contains(part), "{part} in {text}");
    }
    assert!(!text.contains("OSFamily"), "the user has set it: {text}");
}

#[test]
fn an_image_without_a_compiler_gets_only_a_platform() {
    let root = workspace(&[(MODULE, "")]);
    set_up(&root, "machine=x86_64").unwrap();
    let text = [BUILD, MODULE, ".bazelrc"].map(|it| read(&root, it)).concat();
    assert!(
        text.contains("platform(") && !text.contains("toolchain") && !text.contains("rules_cc")
    );
}

#[test]
fn a_run_without_a_compiler_removes_the_earlier_toolchain() {
    let root = workspace(&[(MODULE, "")]);
    set_up(&root, GCC).unwrap();
    set_up(&root, "machine=x86_64").unwrap();
    assert_eq!(fs::read_dir(root.path().join("remote")).unwrap().count(), 1);
    assert!(![BUILD, MODULE, ".bazelrc"].iter().any(|it| read(&root, it).contains("toolchain")));
    fs::write(root.path().join("remote/toolchain.bzl"), "# mine").unwrap();
    assert!(set_up(&root, GCC).unwrap_err().to_string().contains("remote/toolchain.bzl"));
}

#[test]
fn named_configs_leave_each_other_alone() {
    let root = workspace(&[(MODULE, ""), (".bazelrc", "build:mine -c opt")]);
    let arm = GCC.replace("x86_64", "aarch64");
    for written in [6, 0] {
        for (name, facts) in [("remote-arm", &*arm), ("remote", GCC)] {
            let report = set_up_named(&root, facts, name).unwrap();
            assert_eq!((report.matches("Wrote").count(), report.lines().count()), (written, 1));
        }
    }
    assert!(read(&root, ".bazelrc").contains("build:remote-arm --cpu=aarch64"));
    assert!(WorkspaceFiles::read(root.path(), "remote", "other").is_err());
    assert!(set_up_named(&root, GCC, "mine").unwrap().contains("--config=mine becomes remote"));
}

#[test]
fn local_results_reach_no_cache() {
    let root = workspace(&[(".bazelrc", "build --remote_upload_local_results --disk_cache=/a")]);
    set_up(&root, GCC).unwrap();
    let options = remote_options(&root);
    assert_eq!(options.last("remote_upload_local_results"), Some("false"));
    assert_eq!(options.last("disk_cache"), None);
}

#[test]
fn speeds_up_distant_clients_unless_the_workspace_has_chosen() {
    for (own, expected) in [("", "true"), ("build --noremote_cache_compression", "false")] {
        let root = workspace(&[(".bazelrc", own)]);
        set_up(&root, GCC).unwrap();
        let options = remote_options(&root);
        assert_eq!(options.last("remote_cache_compression"), Some(expected));
        assert!(!options.is_set("experimental_throttle_remote_action_building"), "it needs memory");
        assert!(!options.is_set("bes_upload_mode"), "CI shares these lines");
    }
}

#[test]
fn keeps_the_workspaces_target_and_retries() {
    let flags = [
        "platforms",
        "cpu",
        "remote_retries",
        "grpc_keepalive_time",
        "experimental_build_event_upload_retry_minimum_delay",
    ];
    let chosen = "\u{feff}build --platforms=//:board --cpu arm --grpc_keepalive_time=5m\r\n\
                  common --remote_retries=3 --experimental_build_event_upload_max_retries=2\r\n";
    for (own, expected) in [
        ("", [None, Some("k8"), Some("15"), Some("30s"), Some("8s")]),
        (chosen, [Some("//:board"), Some("arm"), Some("3"), Some("5m"), None]),
    ] {
        let root = workspace(&[(".bazelrc", "import %workspace%/own"), ("own", own)]);
        // The second run must not take the block for the workspace's choice.
        for _ in 0..2 {
            assert_eq!(set_up(&root, GCC).unwrap().lines().count(), 1);
            let options = remote_options(&root);
            assert_eq!(flags.map(|it| options.last(it)), expected);
        }
    }
}

#[test]
fn keeps_the_retries_of_events_under_their_name_in_bazel_9() {
    let root = workspace(&[(".bazelrc", "build --build_event_upload_max_retries=8")]);
    set_up(&root, GCC).unwrap();
    assert_eq!(read(&root, ".bazelrc").matches("build_event_upload").count(), 1);
}

#[test]
fn names_each_choice_that_it_overrides() {
    for (name, text, expected) in [
        ("own", "common:remote --jobs 8\nbuild -j 2", "--jobs for `build`, `common:remote`"),
        ("own", "build:arm --cpu=arm", "--cpu for `build:arm`"),
        ("own", "build --host_platform=//:mine", "`parents`"),
        ("own", "build --extra_toolchains=//:mine", "--compiler=none"),
        ("own", "build:clang --repo_env CC=clang", "overrides your CC"),
        ("own", "startup --experimental_remote_repo_contents_cache", "does not fill"),
        ("own", "build:ci --config=remote --remote_upload_local_results", "a client's tools"),
        ("own", "build --remote_cache=https://me:secret@cache", "--remote_cache"),
        ("own", "common --remote_downloader=grpcs://old", "--experimental_remote_downloader"),
        ("own", "build --remote_proxy=unix:/old", "--remote_proxy"),
        ("own", "test --remote_default_exec_properties Pool=secret", "properties for Pool;"),
        ("own", "common --enable_platform_specific_config\nbuild:linux -k", "--config=linux"),
        ("own", "build --enable_platform_specific_config\nbuild:macos -k", "specific_config, or"),
        ("own", "build --linkopt=-fuse-ld=lld --host_linkopt=-fuse-ld=gold", "your -fuse-ld=lld"),
        ("own", "import absent", "cannot tell"),
        (MODULE, "register_toolchains(\r\n'//:a', '@b//:all')", "(//:a, @b//:all)"),
        (MODULE, "bazel_dep(name = 'rules_python', repo_name = 'py')", "--@py//python/"),
        (MODULE, "register_execution_platforms('//:gpu')", "(//:gpu)"),
    ] {
        let agreeing = "try-import own\nbuild --jobs=200 --repo_env=CC=gcc --remote_upload_local_results=no \
                        --remote_default_exec_properties=Arch=amd64";
        let root = workspace(&[(".bazelrc", agreeing), (name, text)]);
        let report = set_up(&root, GCC).unwrap();
        assert!(report.contains(expected) && !report.contains("secret"), "{text}: {report}");
        assert_eq!(report.lines().count(), 2, "{text}: {report}");
    }
}

/// Runs the script with a PATH that has only `uname`, `cross-gcc`, and this machine's C compiler
/// under each of `names`.
fn probe(names: &[&str], variable: &str, flag: &str) -> anyhow::Result<Option<PathBuf>> {
    let folder = workspace(&[]);
    let path = env::var_os("PATH").unwrap();
    let find =
        |name| env::split_paths(&path).map(|it| it.join(name)).find(|it| it.exists()).unwrap();
    symlink(find("uname"), folder.path().join("uname"))?;
    for name in names {
        symlink(find("cc"), folder.path().join(name))?;
    }
    // Stands in for a cross compiler.
    let cross = folder.path().join("cross-gcc");
    let flags = "-U__x86_64__ -U__aarch64__ -D__riscv";
    fs::write(&cross, format!("#!/bin/sh\nexec '{}' {flags} \"$@\"\n", find("cc").display()))?;
    fs::set_permissions(cross, fs::Permissions::from_mode(0o755))?;
    let output = Command::new("/bin/sh")
        .args(["-c", SCRIPT, "probe", flag])
        .current_dir(&folder)
        .env("PATH", folder.path())
        .env("CC", variable)
        .output()?;
    let tools =
        ImageTools::parse(output.status.code().unwrap(), &String::from_utf8(output.stdout)?)?;
    Ok(tools.compiler.map(|it| Path::new(&it.path).strip_prefix(&folder).unwrap().to_owned()))
}

#[test]
fn the_script_takes_the_flag_or_else_the_variable_or_else_a_usual_name() {
    for (names, variable, flag, expected) in [
        (&["gcc", "clang"][..], "", "", Some("gcc")),
        (&["gcc", "clang"], "clang", "", Some("clang")),
        (&["gcc", "clang-9", "clang-19"], "gcc", "clang", Some("clang-19")),
        (&[], "", "", None),
        (&["gcc"], "gcc", "none", None),
    ] {
        assert_eq!(probe(names, variable, flag).unwrap(), expected.map(PathBuf::from));
    }
    for (flag, expected) in [
        ("clang", "no program clang"),
        ("g++", "C as C++"),
        ("uname", "neither GCC"),
        ("cross-gcc", "another architecture"),
    ] {
        let error = probe(&["gcc", "g++"], "", flag).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
