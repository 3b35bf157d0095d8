//! The subcommands `bucket check` and `bucket upgrade`. They work on the bucket directly, with the
//! flags of a node.

use std::{
    io::{self, IsTerminal as _, Write as _},
    sync::Mutex,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use bbb_bucket::{CheckReport, Format, Maintenance, MaintenanceProgress};
use bbb_flags::{BucketAction, BucketArgs, FlagError, Flags, Machine, Settings};
use bbb_platform::decimal::format_bytes;
use bbb_sync::lock;

/// The width of the progress bar, in characters.
const BAR_WIDTH: u64 = 30;

/// How often progress is shown on a terminal, and how often in a log.
const REDRAW_EVERY: Duration = Duration::from_millis(100);
const LOG_EVERY: Duration = Duration::from_secs(10);

/// The result of a `bucket` subcommand.
#[derive(Debug)]
pub struct CommandOutput {
    /// For stdout.
    pub text: String,
    /// Whether damage was found and not repaired.
    pub is_damaged: bool,
}

/// Runs a command, and shows its progress on stderr.
///
/// # Errors
/// If the flags are wrong, the bucket fails, or an upgrade is refused.
pub async fn run(
    args: &BucketArgs,
    flags: &Flags,
    machine: &Machine,
) -> anyhow::Result<CommandOutput> {
    let refusal = |what: &str| FlagError::Other(format!("bucket: {what}"));
    ensure!(
        !args.repair || args.action == BucketAction::Check,
        refusal("--repair belongs to check")
    );
    ensure!(
        !args.force || args.action == BucketAction::Upgrade,
        refusal("--force belongs to upgrade")
    );
    let settings = Settings::resolve(flags, machine)?.bucket;
    let settings =
        settings.ok_or_else(|| refusal("give the --bucket or the --config of a node"))?;
    let bucket = Maintenance::open(settings.settings()).await?;
    let bar = ProgressBar::default();
    let show = |progress| bar.show(progress);
    match args.action {
        BucketAction::Check => {
            let report =
                bucket.check(args.repair, &show).await.context("cannot check the bucket")?;
            Ok(describe(&report, bucket.format()))
        }
        BucketAction::Upgrade if bucket.format() == Format::Two => Ok(CommandOutput {
            text: "The bucket has format 2 already.\n".into(),
            is_damaged: false,
        }),
        BucketAction::Upgrade => {
            let objects =
                bucket.upgrade(args.force, &show).await.context("cannot upgrade the bucket")?;
            let text = format!(
                "The bucket has format 2. Its {objects} objects are in the index, and stay where they are.\n"
            );
            Ok(CommandOutput { text, is_damaged: false })
        }
    }
}

fn describe(report: &CheckReport, format: Format) -> CommandOutput {
    let CheckReport { objects, bytes, entries, problems, problem_count, is_repaired } = report;
    let mut lines = problems.clone();
    if *problem_count > problems.len() as u64 {
        lines.push(format!("... and {} more", problem_count - problems.len() as u64));
    }
    lines.push(format!("Read {objects} objects with {}.", format_bytes(*bytes)));
    if format != Format::One {
        lines.push(format!("The index lists {entries} blobs, chunks and records."));
    }
    lines.push(match problem_count {
        0 => "Nothing is damaged.".to_owned(),
        _ if *is_repaired || format == Format::One => format!("Problems: {problem_count}."),
        _ => format!("Problems: {problem_count}. With --repair, what is damaged counts as missing, and clients upload it again."),
    });
    if *is_repaired {
        lines.push("Rebuilt the index from the data.".to_owned());
    }
    CommandOutput { text: lines.join("\n") + "\n", is_damaged: *problem_count > 0 && !is_repaired }
}

/// One line on stderr that is redrawn on a terminal, and cleared on drop.
#[derive(Default)]
struct ProgressBar {
    last_shown: Mutex<Option<Instant>>,
}

impl ProgressBar {
    fn show(&self, progress: MaintenanceProgress) {
        let is_terminal = io::stderr().is_terminal();
        let mut last_shown = lock(&self.last_shown);
        let pause = if is_terminal { REDRAW_EVERY } else { LOG_EVERY };
        if last_shown.is_some_and(|shown| shown.elapsed() < pause) {
            return;
        }
        *last_shown = Some(Instant::now());
        let line = line(progress);
        let _closed = if is_terminal {
            write!(io::stderr(), "\r\x1b[K{line}")
        } else {
            writeln!(io::stderr(), "{line}")
        };
    }
}

impl Drop for ProgressBar {
    fn drop(&mut self) {
        if io::stderr().is_terminal() {
            let _closed = write!(io::stderr(), "\r\x1b[K");
        }
    }
}

fn line(progress: MaintenanceProgress) -> String {
    match progress {
        MaintenanceProgress::Importing { objects } => {
            format!("Added {objects} objects to the index")
        }
        MaintenanceProgress::Reading { done_bytes, total_bytes } => {
            let filled = "#".repeat((done_bytes * BAR_WIDTH / total_bytes.max(1)) as usize);
            let width = BAR_WIDTH as usize;
            format!(
                "[{filled:width$}] {} of {}",
                format_bytes(done_bytes),
                format_bytes(total_bytes)
            )
        }
    }
}
