//! `InputRootAbsolutePath=/`: inputs and outputs where the sandbox has mounts of its own.

use bbb_reapi::{proto::reapi, status::Code};
use bbb_sandbox::Mode;

use crate::rig::{Done, Rig, Tree, command, platform};

/// Runs `script` in `root`, to which the host's shell and its libraries are added.
async fn run(rig: &Rig, root: Tree, script: &str, outputs: &[&str]) -> Done {
    let listed = std::process::Command::new("ldd").arg("/bin/sh").output().unwrap().stdout;
    let listed = String::from_utf8(listed).unwrap();
    let mut system = Tree::default();
    for path in listed.split_whitespace().filter(|word| word.starts_with('/')).chain(["/bin/sh"]) {
        let name = path.rsplit('/').next().unwrap();
        let name = if name.starts_with("ld-") { "loader" } else { name };
        system = system.executable(name, &std::fs::read(path).unwrap());
    }
    let arguments = ["/system/loader", "--library-path", "/system", "/system/sh", "-ec", script];
    let command =
        reapi::Command { arguments: arguments.map(Into::into).to_vec(), ..command("", outputs) };
    let at_root =
        |action: &mut reapi::Action| action.platform = platform("InputRootAbsolutePath", "/");
    let action = rig.action(root.below("system", system), &command, at_root).await;
    rig.execute(rig.task(action)).await
}

fn with_input(directory: &str, name: &str) -> Tree {
    Tree::default().below(directory, Tree::default().file(name, b"input\n"))
}

#[tokio::test]
async fn inputs_and_outputs_below_tmp_and_sys_work() {
    bbb_testing::needs!(Sandbox);
    for rig in [Rig::new(Mode::Namespaces).await, Rig::without_overlays().await] {
        for name in ["tmp", "sys"] {
            let script = format!("read line </{name}/in; echo $line");
            let done = run(&rig, with_input(name, "in"), &script, &[]).await;
            assert_eq!(rig.stdout(&done).await, "input\n", "{}", rig.stderr(&done).await);
            let output = format!("{name}/out");
            let done =
                run(&rig, Tree::default(), &format!("echo made >/{output}"), &[&output]).await;
            assert_eq!(rig.get(done.result().output_files[0].digest.as_ref()).await, b"made\n");
        }
    }
}

#[tokio::test]
async fn inputs_and_outputs_below_proc_and_dev_are_refused_by_name() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    for (directory, name) in [("proc", "file"), ("dev", "file"), ("dev", "null")] {
        let path = format!("{directory}/{name}");
        let as_input = run(&rig, with_input(directory, name), ":", &[]).await;
        let as_output = run(&rig, Tree::default(), ":", &[&path]).await;
        for done in [as_input, as_output] {
            assert_eq!(done.code(), Code::InvalidArgument as i32, "{path}");
            assert!(done.error().contains(&format!("would hide {path}")), "{}", done.error());
        }
    }
}

#[tokio::test]
async fn placeholders_of_a_system_image_are_mounted_over() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let empty = Tree::default;
    let dev = empty().file("null", b"").symlink("fd", "../proc/self/fd").below("pts", empty());
    let root = empty().below("dev", dev).below("proc", empty()).below("sys", empty());
    let script = "test -c /dev/null; test -e /proc/self; test -r /sys/devices/system/cpu/online";
    let done = run(&rig, root, script, &[]).await;
    assert_eq!(done.code(), 0, "{}", done.error());
    assert_eq!(done.result().exit_code, 0);
}
