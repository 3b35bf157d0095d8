//! `Local::wrap`: a stager and a runner that wrap the built-in ones.

use std::{fs, path::PathBuf, sync::Arc, time::SystemTime};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_reapi::{ToProto as _, proto::reapi};
use bbb_sandbox::{DEFAULT_MOUNT_POINT, ExecRoot, Exit, Mode, Status, Usage};
use bbb_scheduler::Outcome;
use bbb_worker::{
    CommandRunner, Error, Executor as _, FinishedCommand, LoadedAction, PreparedAction, RetryCause,
    Stager, TaskReporter,
};
use prost::Message as _;

use crate::rig::{FUNCTION, Rig, Tree, command};

/// Puts a folder of tools below the inputs of every action.
struct WithTools<S> {
    stager: S,
    tools: PathBuf,
}

#[dyn_async]
impl<S: Stager> Stager for WithTools<S> {
    async fn stage(
        &self,
        loaded: LoadedAction,
        report: &TaskReporter,
    ) -> Result<PreparedAction, Error> {
        let mut prepared = self.stager.stage(loaded, report).await?;
        let ExecRoot::Overlay { lowers, .. } = &mut prepared.root else {
            return Err(Error::Retry(RetryCause::WorkerState, "tools need an overlay".into()));
        };
        lowers.push(self.tools.clone());
        Ok(prepared)
    }
}

/// Answers the script `greet` itself, and leaves all others to the wrapped runner.
struct Greeting<R>(R);

#[dyn_async]
impl<R: CommandRunner> CommandRunner for Greeting<R> {
    async fn run(&self, prepared: PreparedAction) -> Result<FinishedCommand, Error> {
        if prepared.loaded.command.arguments.last().is_none_or(|script| script != "greet") {
            return self.0.run(prepared).await;
        }
        fs::write(prepared.stdout(), "hello").unwrap();
        let exit = Exit {
            status: Status::Exited(0),
            timed_out: false,
            out_of_memory: false,
            overlay_effect: None,
            started: SystemTime::now(),
            usage: Usage::default(),
        };
        Ok(FinishedCommand::new(prepared, DEFAULT_MOUNT_POINT.into(), exit))
    }
}

#[tokio::test]
async fn wrappers_add_files_to_the_exec_root_and_answer_commands() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let tools = rig.disk.scratch().join("tools");
    fs::create_dir(&tools).unwrap();
    fs::write(tools.join("tool"), "tool ").unwrap();
    let mut cases = Vec::new();
    for (script, stdout) in [("cat tool input", "tool input"), ("greet", "hello")] {
        let tree = Tree::default().file("input", b"input");
        cases.push((rig.task(rig.action(tree, &command(script, &[]), |_| {}).await), stdout));
    }
    let local = Arc::into_inner(rig.local).unwrap();
    let local = local.wrap(|stager| WithTools { stager, tools }, Greeting);
    for (task, stdout) in cases {
        let action = task.submission.key.action;
        let outcome = local.execute(task, TaskReporter::to(|_| {})).await;
        let Outcome::Decided(bytes) = outcome else { panic!("{outcome:?}") };
        let result = reapi::ExecuteResponse::decode(bytes).unwrap().result.unwrap();
        let expected = Digest::of(FUNCTION, stdout.as_bytes()).to_proto();
        assert_eq!((result.exit_code, result.stdout_digest), (0, Some(expected)), "{stdout}");
        assert!(rig.stores.action_cache.get(action).await.unwrap().is_some(), "{stdout}");
    }
}
