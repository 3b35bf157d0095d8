//! Persistent workers, with a tool that runs scripts and misbehaves on request
//! (`persistent/tool.py`).

mod folder;

use std::{fs, time::Duration};

use bbb_digest::Digest;
use bbb_reapi::{proto::reapi, status::Code};
use bbb_sandbox::Mode;
use bbb_scheduler::Task;

use crate::rig::{Done, FUNCTION, Rig, Tree, command, platform, until};

const TOOL: &str = include_str!("persistent/tool.py");

/// An action for the tool.
#[derive(Clone)]
struct Job {
    tool: String,
    inputs: Tree,
    command: reapi::Command,
    platform: Option<reapi::Platform>,
}

impl Job {
    fn new(fault: &str, script: &str) -> Self {
        let arguments = ["tools/tool", "protobuf", "@flags"].map(str::to_owned).to_vec();
        let outputs: &[_] = if script.contains("out/result") { &["out/result"] } else { &[] };
        Self {
            tool: TOOL.into(),
            inputs: Tree::default().file("flags", format!("{fault}\n{script}\n").as_bytes()),
            command: reapi::Command { arguments, ..command("", outputs) },
            platform: None,
        }
    }

    /// Prints the name of its process.
    fn who(fault: &str) -> Self {
        Self::new(fault, "printf $PROCESS")
    }

    fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    fn speaking(self, protocol: &str) -> Self {
        self.with(|job| job.command.arguments[1] = protocol.into())
    }

    fn and(self, add: impl FnOnce(Tree) -> Tree) -> Self {
        Self { inputs: add(self.inputs), ..self }
    }

    async fn task(self, rig: &Rig) -> Task {
        let mark = reapi::NodeProperty { name: "bazel_tool_input".into(), value: String::new() };
        let marked = reapi::NodeProperties { properties: vec![mark], ..Default::default() };
        let node = reapi::FileNode {
            is_executable: true,
            node_properties: Some(marked),
            ..Tree::node("tool", self.tool.as_bytes())
        };
        let tree = self.inputs.below("tools", Tree::default().with(self.tool.as_bytes(), node));
        rig.task(rig.action(tree, &self.command, |action| action.platform = self.platform).await)
    }

    async fn run(self, rig: &Rig) -> Done {
        rig.execute(self.task(rig).await).await
    }

    /// What the script prints. It must succeed.
    async fn output(self, rig: &Rig) -> String {
        let done = self.run(rig).await;
        assert_eq!((done.code(), done.result().exit_code), (0, 0), "{:?}", done.response);
        rig.stderr(&done).await
    }
}

async fn rig(processes: usize) -> Rig {
    Rig::with(Mode::Namespaces, |settings| {
        settings.persistent_workers = processes;
        settings.copied_files = 8;
        settings.memory_bytes = 200 << 20;
    })
    .await
}

async fn result_file(rig: &Rig, done: &Done) -> String {
    String::from_utf8(rig.get(done.result().output_files[0].digest.as_ref()).await).unwrap()
}

/// A word for the tool's command line that no other test uses.
fn marker() -> String {
    format!("marker-{:x}", rand::random::<u64>())
}

fn is_running(marker: &str) -> bool {
    let lines = fs::read_dir("/proc")
        .unwrap()
        .filter_map(|it| fs::read(it.ok()?.path().join("cmdline")).ok());
    lines.map(|line| String::from_utf8_lossy(&line).into_owned()).any(|line| line.contains(marker))
}

#[tokio::test]
async fn counts_processes_and_how_actions_ran() {
    bbb_testing::needs!(Sandbox);
    let rig = rig(2).await;
    for _ in 0..3 {
        Job::who("").output(&rig).await;
    }
    let with_network = Job::who("").with(|job| job.platform = platform("network", "on"));
    assert_eq!(with_network.output(&rig).await, "plain");
    let stats = rig.local.persistent_workers().stats();
    assert_eq!((stats.first_requests, stats.later_requests, stats.one_shot_executions), (1, 2, 1));
    assert_eq!((stats.busy, stats.idle), (0, 1));
    assert!(stats.idle_bytes > 1 << 20, "{stats:?}");
}

#[tokio::test]
async fn actions_share_a_process_and_see_only_their_own_files() {
    bbb_testing::needs!(Sandbox);
    let rig = rig(2).await;
    for protocol in ["protobuf", "json"] {
        let script =
            "echo $PROCESS $(find . -type f | sort) $(cat src/*); echo $PROCESS >out/result";
        let mut processes = Vec::new();
        for (number, name) in [(1, "a"), (2, "b")] {
            let source = Tree::default().file(name, name.as_bytes());
            let job = Job::new("", script).speaking(protocol).and(|tree| tree.below("src", source));
            let done = job.run(&rig).await;
            let process = result_file(&rig, &done).await.trim().to_owned();
            let expected = format!("{process} ./flags ./src/{name} ./tools/tool {name}\n");
            assert_eq!(rig.stderr(&done).await, expected);
            assert_eq!(
                done.response.message,
                format!("persistent worker used: request {number} of its process")
            );
            assert!(rig.is_cached(&done).await);
            processes.push(process);
        }
        assert!(processes[0] == processes[1] && processes[0] != "plain", "{processes:?}");
    }
}

#[tokio::test]
async fn whatever_could_change_a_result_gets_another_process() {
    bbb_testing::needs!(Sandbox);
    let rig = rig(10).await;
    let changes: [fn(&mut Job); 6] = [
        |_| {},
        |job| job.tool.push('\n'),
        |job| job.command.arguments.insert(2, "-O".into()),
        |job| job.command.environment_variables[0].value.push(':'),
        |job| job.platform = platform("cpus", "1"),
        |job| job.platform = platform("persistentWorkerKey", "other"),
    ];
    let mut processes = Vec::new();
    for change in changes {
        let process = Job::who("").with(change).output(&rig).await;
        assert!(!processes.contains(&process) && process != "plain", "{processes:?} {process}");
        processes.push(process);
    }
    assert_eq!(Job::who("again").output(&rig).await, processes[0]);
}

#[tokio::test]
async fn a_request_has_expanded_arguments_and_lists_all_inputs() {
    bbb_testing::needs!(Sandbox);
    let rig = rig(2).await;
    let files = [
        ("flags", "\necho \\\r\n@nested\n@@kept\\\n@a//label $INPUTS"),
        ("nested", "one \\\n@../top"),
        ("top", "two \\"),
    ];
    let hash = |content: &str| Digest::of(FUNCTION, content.as_bytes()).hex().as_str().to_owned();
    let [flags, nested, top] = files.map(|(_, content)| hash(content));
    let main = files[..2]
        .iter()
        .fold(Tree::default(), |tree, (name, text)| tree.file(name, text.as_bytes()));
    let inputs = Tree::default().below("main", main).file("top", files[2].1.as_bytes());
    for protocol in ["protobuf", "json"] {
        let job = Job::who("").speaking(protocol).and(|_| inputs.clone()).with(|job| {
            job.command.working_directory = "main".into();
            job.command.arguments[0] = "../tools/tool".into();
        });
        let tool = hash(TOOL);
        let expected = format!(
            "one two @@kept@a//label ../tools/tool={tool} ../top={top} flags={flags} nested={nested}\n"
        );
        assert_eq!(job.output(&rig).await, expected);
    }
}

#[tokio::test]
async fn a_failure_brings_its_text_and_keeps_the_process() {
    bbb_testing::needs!(Sandbox);
    let rig = rig(1).await;
    let done = Job::new("", "printf $PROCESS; exit 4").run(&rig).await;
    assert_eq!(done.result().exit_code, 4);
    assert!(!rig.is_cached(&done).await);
    assert_eq!(rig.stderr(&done).await, Job::who("").output(&rig).await);
}

#[tokio::test]
async fn after_rubbish_or_death_the_action_runs_plain_in_a_fresh_root() {
    bbb_testing::needs!(Sandbox);
    let rig = rig(1).await;
    for (fault, reason) in
        [("rubbish", "printed something else than a response"), ("die", "exited with code 3")]
    {
        let before = Job::who("").output(&rig).await;
        let done = Job::new(fault, "echo $PROCESS >>out/result").run(&rig).await;
        assert_eq!(result_file(&rig, &done).await, "plain\n");
        assert_eq!(done.response.message, format!("persistent worker not used: the tool {reason}"));
        let after = Job::who("").output(&rig).await;
        assert!(after != before && after != "plain", "{after}");
    }
}

#[tokio::test]
async fn a_json_tool_that_ignores_protobuf_is_recognised() {
    bbb_testing::needs!(Sandbox);
    let rig = rig(1).await;
    let process = Job::who("").speaking("patient").output(&rig).await;
    assert_ne!(process, "plain");
    assert_eq!(Job::who("again").speaking("patient").output(&rig).await, process);
}

#[tokio::test]
async fn a_tool_without_a_protocol_is_soon_no_longer_tried() {
    bbb_testing::needs!(Sandbox);
    let rig = rig(1).await;
    let reason =
        "with protobuf, the tool exited with code 2; with JSON, the tool exited with code 2";
    for earlier in ["", "", "", "the tool failed for earlier actions: "] {
        let done = Job::who("").speaking("none").run(&rig).await;
        assert_eq!(rig.stderr(&done).await, "plain");
        assert_eq!(done.response.message, format!("persistent worker not used: {earlier}{reason}"));
    }
}

#[tokio::test]
async fn nothing_lives_after_a_timeout_a_cancellation_or_the_stop() {
    bbb_testing::needs!(Sandbox);
    let rig = rig(1).await;
    let marker = marker();
    let marked = |job: Job| job.with(|job| job.command.arguments.insert(2, marker.clone()));
    let hang =
        || marked(Job::new("hang", &format!("setsid sh -c 'sleep 3600; : {marker}' >/dev/null &")));
    marked(Job::who("")).output(&rig).await;
    let mut task = hang().task(&rig).await;
    task.submission.timeout = Duration::from_millis(300);
    assert_eq!(rig.execute(task).await.code(), Code::DeadlineExceeded as i32);
    assert!(!is_running(&marker));

    tokio::select! {
        _ = hang().run(&rig) => panic!("it answers"),
        () = until(|| is_running(&format!(": {marker}"))) => {}
    }
    rig.wait_until_clean().await;
    assert!(!is_running(&marker));

    marked(Job::who("")).output(&rig).await;
    assert!(is_running(&marker));
    assert_eq!(rig.tasks.shut_down(Duration::from_secs(30)).await, 0);
    assert!(!is_running(&marker));
    assert_eq!(rig.folders(), Vec::<std::path::PathBuf>::new());
}

#[tokio::test]
async fn a_mapped_output_does_not_change_in_the_store() {
    bbb_testing::needs!(Sandbox);
    let rig = rig(1).await;
    let done = Job::new("map", "head -c 1000000 /dev/zero >out/result").run(&rig).await;
    assert!(done.response.message.contains("request 1 of"), "{}", done.response.message);
    assert_ne!(Job::who("scribble").output(&rig).await, "plain");
    assert!(result_file(&rig, &done).await == "\0".repeat(1_000_000));
}

#[tokio::test]
async fn idle_processes_make_way_for_memory_and_for_other_tools() {
    bbb_testing::needs!(Sandbox);
    let rig = rig(1).await;
    let first = Job::who("leak").output(&rig).await;
    assert_eq!(Job::who("leak").output(&rig).await, first);
    let second = Job::who("leak").output(&rig).await;
    assert_ne!(second, first, "it had more than half of the memory");

    let mut large = rig.task(rig.action(Tree::default(), &command("true", &[]), |_| {}).await);
    large.submission.demand.memory_bytes = 150 << 20;
    rig.execute(large).await;
    let third = Job::who("").output(&rig).await;
    assert_ne!(third, second);

    assert_ne!(Job::who("").speaking("json").output(&rig).await, "plain");
    assert_ne!(Job::who("").output(&rig).await, third);
}

#[tokio::test]
async fn an_action_does_not_wait_for_a_busy_process() {
    bbb_testing::needs!(Sandbox);
    let rig = rig(1).await;
    let marker = marker();
    let other = async {
        until(|| is_running(&marker)).await;
        Job::who("").run(&rig).await.response.message
    };
    let message = tokio::select! {
        _ = Job::who("hang").with(|job| job.command.arguments.insert(2, marker.clone())).run(&rig) => panic!("it answers"),
        message = other => message,
    };
    assert_eq!(message, "persistent worker not used: all were busy (--persistent_workers=1)");
}

#[tokio::test]
async fn unsuitable_actions_run_plain_and_say_why() {
    bbb_testing::needs!(Sandbox);
    let rig = rig(1).await;
    let cases = [
        (Job::who("").with(|job| job.command.arguments[2] = "flags".into()), "names no flag file"),
        (
            Job::who("").with(|job| job.command.arguments.insert(2, "@other".into())),
            "names no input file",
        ),
        (
            Job::who("").with(|job| job.command.output_paths = vec!["tools".into()]),
            "an output is also an input",
        ),
        (Job::who("").with(|job| job.platform = platform("network", "on")), "it has the network"),
        (
            Job::who("").with(|job| job.command.output_paths = vec!["top".into()]),
            "success without the output top",
        ),
    ];
    for (job, reason) in cases {
        let done = job.run(&rig).await;
        assert_eq!(rig.stderr(&done).await, "plain");
        assert!(done.response.message.contains(reason), "{}", done.response.message);
    }
    assert_eq!(Job::who("").output(&self::rig(0).await).await, "plain");
}

#[tokio::test]
async fn a_recheck_is_a_plain_run_and_never_has_the_network() {
    bbb_testing::needs!(Sandbox);
    let recheck = async |rig: &Rig| {
        let mut task = Job::who("").task(rig).await;
        task.submission.key.restrictions.scope = Some(bbb_store::Scoped::RECHECK.into());
        rig.execute(task).await
    };
    let rig = rig(1).await;
    assert_eq!(rig.stderr(&recheck(&rig).await).await, "plain");
    let unconfined = Rig::with(Mode::None, |_| {}).await;
    assert_eq!(recheck(&unconfined).await.code(), Code::FailedPrecondition as i32);
}

#[tokio::test]
async fn a_flag_file_that_names_itself_is_an_error() {
    bbb_testing::needs!(Sandbox);
    let rig = rig(1).await;
    let done = Job::new("", "@other").and(|tree| tree.file("other", b"@./flags")).run(&rig).await;
    assert_eq!(done.code(), Code::InvalidArgument as i32);
    assert!(done.error().contains("the flag file flags includes itself"), "{}", done.error());
    let twice = Job::new("", "@other\n@other").and(|tree| tree.file("other", b"printf x"));
    assert_eq!(twice.output(&rig).await, "xx");
}
