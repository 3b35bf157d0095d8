//! A process has one folder, whose files change in place.

use std::{collections::BTreeMap, fs};

use bbb_reapi::proto::reapi;
use rand::{SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::{Job, rig};
use crate::rig::{Rig, Tree};

/// Adds files by their paths. A content of `->TARGET` makes a symlink.
fn add(mut tree: Tree, files: &[(&str, &str)]) -> Tree {
    let mut below = BTreeMap::<_, Vec<_>>::new();
    for &(path, content) in files {
        match (path.split_once('/'), content.strip_prefix("->")) {
            (Some((folder, rest)), _) => below.entry(folder).or_default().push((rest, content)),
            (None, Some(target)) => tree = tree.symlink(path, target),
            (None, None) => tree = tree.file(path, content.as_bytes()),
        }
    }
    below.iter().fold(tree, |tree, (name, files)| tree.below(name, add(Tree::default(), files)))
}

fn job(fault: &str, script: &str, files: &[(&str, &str)]) -> Job {
    Job::new(fault, script).and(|tree| add(tree, files))
}

/// A worker whose one process must answer all jobs.
struct OneProcess {
    rig: Rig,
    answered: u32,
}

impl OneProcess {
    async fn new() -> Self {
        Self { rig: rig(1).await, answered: 0 }
    }

    /// What the job prints, and its result without times.
    async fn run(&mut self, job: Job) -> (String, reapi::ActionResult) {
        let done = job.run(&self.rig).await;
        self.answered += 1;
        let expected = format!("persistent worker used: request {} of its process", self.answered);
        assert_eq!(done.response.message, expected);
        assert_eq!(done.result().exit_code, 0);
        let result = reapi::ActionResult { execution_metadata: None, ..done.result().clone() };
        (self.rig.stderr(&done).await, result)
    }
}

#[tokio::test]
async fn a_changed_file_has_a_later_second_and_the_others_keep_their_time() {
    bbb_testing::needs!(Sandbox);
    let mut process = OneProcess::new().await;
    let script = "stat -c '%i %y' src/same src/linked; stat -c %i src/a; stat --printf %Y src/a; ln src/linked out/result";
    let mut seen = Vec::new();
    for content in ["1", "2", "1", "2"] {
        let files = [("src/a", content), ("src/linked", "l"), ("src/same", "s")];
        let (text, _) = process.run(job("", script, &files)).await;
        let (lasting, seconds) = text.rsplit_once('\n').unwrap();
        seen.push((lasting.to_owned(), seconds.parse::<u64>().unwrap()));
    }
    assert!(seen.is_sorted_by(|old, new| old.0 == new.0 && old.1 < new.1), "{seen:?}");
}

#[tokio::test]
async fn a_watch_is_handled_before_the_request() {
    bbb_testing::needs!(Sandbox);
    let mut process = OneProcess::new().await;
    process.run(job("watch", "", &[("src/a", "1")])).await;
    for content in ["2", "1", "3"] {
        let (watched, _) = process.run(job("", "printf %s $WATCHED", &[("src/a", content)])).await;
        assert_eq!(watched, content);
    }
}

#[tokio::test]
async fn open_folders_and_scratch_files_outlast_an_action_without_them() {
    bbb_testing::needs!(Sandbox);
    let mut process = OneProcess::new().await;
    let files = |content| [("entered/a", content), ("open/a", content), ("other/a", content)];
    process.run(job("hold", "mkdir scratch; printf s >scratch/a", &files("1"))).await;
    let (listed, _) = process.run(job("", "printf l >&7; cd ..; echo * */*", &[])).await;
    assert_eq!(listed, "entered flags log open scratch tools scratch/a tools/tool\n");
    let script = "cat a /proc/self/fd/8/a ../scratch/a ../log";
    assert_eq!(process.run(job("", script, &files("2"))).await.0, "22sl");
}

#[tokio::test]
async fn outputs_are_those_of_a_plain_run() {
    bbb_testing::needs!(Sandbox);
    let plain = rig(0).await;
    let mut process = OneProcess::new().await;
    let script = "set -e; find . | sort; cat src/a >part; mv part top; ln src/a out/linked; ln -s ../src out/symlink; \
                  mkdir out/tree/$(cat top); cp tools/tool out/tree/in/file; chmod 555 out/tree/in out/tree";
    let outputs = ["out/linked", "out/symlink", "out/tree", "out/tree/in/file", "top"];
    // The large file makes the action's own exec root an overlay.
    for (content, padding) in [("1", 0), ("2", 1 << 20), ("3", 0)] {
        let job = job("", script, &[("src/a", content), ("src/b", &"x".repeat(padding))])
            .with(|job| job.command.output_paths = outputs.map(str::to_owned).to_vec());
        let expected = job.clone().run(&plain).await.result().clone();
        assert_eq!(
            process.run(job).await.1,
            reapi::ActionResult { execution_metadata: None, ..expected }
        );
    }
}

#[tokio::test]
async fn damage_reaches_neither_the_next_action_nor_the_store_nor_the_host() {
    bbb_testing::needs!(Sandbox);
    let host = tempfile::tempdir().unwrap();
    let hosts_files = ["a", "result"].map(|name| host.path().join(name));
    hosts_files.iter().for_each(|path| fs::write(path, "host").unwrap());
    let mut process = OneProcess::new().await;
    let large = "a".repeat(1 << 20);
    let files = [("src/a", &*large), ("src/b", "b"), ("src/link", "->b")];
    let look = job("", "stat -c '%N %A %h' src src/*; cksum src/*; echo >>out/result", &files);
    let expected = process.run(look.clone()).await;
    for damage in [
        "echo more >>src/a",
        "printf x 1<>src/a; touch -r src/b src/a",
        "printf x >src/b; touch -r tools/tool src/b",
        "chmod 0 src/a; chmod 500 src",
        "ln -f src/a src/b; ln -sf a src/link",
        "rm src/a src/b; mkfifo src/a; mkdir -p src/b/c",
        "ln -sf HOST/a src/a",
        "rm -r src; ln -s HOST src; ln -s HOST out",
        "mkdir out; cd out; echo planted >result",
    ] {
        process.run(job("", &damage.replace("HOST", host.path().to_str().unwrap()), &files)).await;
        assert_eq!(process.run(look.clone()).await, expected, "{damage}");
    }
    let script = format!("rmdir out; ln -s {} out # out/result", host.path().display());
    assert_eq!(job("", &script, &[]).run(&process.rig).await.result().output_files, []);
    assert_eq!(hosts_files.map(|path| fs::read_to_string(path).unwrap()), ["host"; 2]);
    assert_eq!(fs::read_dir(host.path()).unwrap().count(), 2);
}

#[tokio::test]
async fn any_series_of_trees_looks_as_in_plain_runs() {
    bbb_testing::needs!(Sandbox);
    let seed = std::env::var("BBB_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut random = StdRng::seed_from_u64(seed);
    let plain = rig(0).await;
    let mut process = OneProcess::new().await;
    let script = "find . -printf '%p %M %l\\n' -type f -exec cksum {} + | sort";
    for _ in 0..bbb_testing::short_or_long(25, 150) {
        let choices = [["a", "a/a", "a/a/a", "a/b"], ["b", "b/a", "c", "c/a/b"]];
        let files = choices.map(|paths| {
            let content = ["1", "2", "", "->b", "->.."].choose(&mut random).unwrap();
            (*paths.choose(&mut random).unwrap(), *content)
        });
        let job = job("", script, &files);
        assert_eq!(process.run(job.clone()).await.0, job.output(&plain).await, "seed {seed}");
    }
}
