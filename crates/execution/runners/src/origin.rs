//! Gets a call its runner, and says where that comes from: from the call's own job, from another
//! job, from a spare, from a save, or from nothing.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use bbb_sandbox_api::Network;
use bbb_sync::{lock, with_causes};
use bbb_worker::{Error, parts::within};

use crate::{
    busy_runner::{BusyRunner, Source},
    call::Call,
    files::Turn,
    kept::KeptPaths,
    lineage::Lineage,
    pool::{BusyEntry, Found, Loss},
    runner::Runner,
    saves::Save,
};

/// After this, a job starts without its save. The worker keeps the files that it has fetched.
const RESTORE_WAIT: Duration = Duration::from_secs(120);

/// How many kept paths of a save a line names.
const MAX_NAMED_PATHS: usize = 5;

impl Call {
    /// A runner that has the call's files: the one that was found if that works, or else a new one.
    /// Tells the caller which.
    pub(crate) async fn updated_runner(
        &self,
        entry: &BusyEntry<Runner>,
        found: Found<Runner>,
    ) -> Result<BusyRunner, Error> {
        self.accept_loss(entry.loss)?;
        let why_new = match found {
            Found::Own(runner) => {
                if let Some(busy) = self.warm_runner(runner, Source::OwnJob).await {
                    return Ok(busy);
                }
                self.accept_loss(Some(Loss::Damaged))?;
                None
            }
            Found::OfAnotherJob(runner) => {
                if self.may_take_over(&runner.lineage).await
                    && let Some(busy) = self.warm_runner(runner, Source::Another).await
                {
                    return Ok(busy);
                }
                Some("the runner of an earlier job cannot be passed on")
            }
            Found::Nothing(why) => why,
        };
        self.new_runner(why_new).await
    }

    /// Tells the caller that the files of the job's earlier calls are not here. A step of a CI job
    /// could pass for that reason alone, and so it fails.
    pub(crate) fn accept_loss(&self, loss: Option<Loss>) -> Result<(), Error> {
        match loss {
            Some(loss) if self.options.is_of_ci => Err(loss.into()),
            Some(loss) => self.say(&loss.to_string()),
            None => Ok(()),
        }
    }

    /// A runner does not outlive the removal or the renewal of its save. And a job that saves gets
    /// no runner that it could not save.
    async fn may_take_over(&self, lineage: &Lineage) -> bool {
        let is_spoiled = (self.options.saves || lineage.is_for_saving) && lineage.has_failed_call;
        !(is_spoiled || self.must_renew(lineage.begun_ms).await || self.is_withdrawn(lineage).await)
    }

    /// `None` if the runner cannot be used.
    async fn warm_runner(&self, mut runner: Runner, source: Source) -> Option<BusyRunner> {
        runner.pin_if_intact().await?;
        let updating = async {
            let mut turn = if self.options.is_of_ci { Turn::NextStep } else { Turn::NextCall };
            if source == Source::Another {
                let kept;
                (runner, kept) = runner.end_job(self).await?;
                runner.lineage.pass_to_next_job();
                turn = self.first_turn(kept);
            }
            let mut busy = self.watch(runner, source);
            self.name_restored(&busy.runner.update(self, turn).await?)?;
            Ok(busy)
        };
        let deadline = self.runners.worker.settings.fetch_deadline;
        let warm = within("updating a runner", deadline, Box::pin(updating)).await;
        // An earlier command may have caused it, for example by a folder's permissions.
        warm.inspect_err(|error| tracing::debug!(error = with_causes(error), "Replacing a runner"))
            .ok()
    }

    /// A runner from the latest save, or else an empty one. `why_new` says why the call has got no
    /// runner of an earlier job, if there is one.
    pub(crate) async fn new_runner(&self, why_new: Option<&str>) -> Result<BusyRunner, Error> {
        let (busy, mut line) = match Box::pin(self.runner_of_save()).await {
            Ok(saved) => saved,
            Err(why_unsaved) => {
                let why = Vec::from_iter(why_new.into_iter().chain([&*why_unsaved])).join("; ");
                let worker = &self.runners.worker.settings.worker;
                let busy = self.start_runner(None).await?;
                (busy, format!("cold start in a new runner on {worker} ({why})"))
            }
        };
        if let Some(why) = &self.network_refusal {
            line += &format!(", without the network: {why}");
        } else if self.prepared.network == Network::Internet {
            line += ", which reaches only public addresses";
        }
        self.say(&line).map(|()| busy)
    }

    /// The spare of the latest save, or else a copy of that save, with the line for the caller.
    async fn runner_of_save(&self) -> Result<(BusyRunner, String), String> {
        if self.options.is_fresh {
            return Err("because of --fresh".into());
        }
        let save = self.save_to_start_from().await?;
        let key = &save.key;
        let age = save.age_text();
        let worker = &self.runners.worker.settings.worker;
        let mut spare = None;
        if let Some(runner) = self.take_spare(&save) {
            spare = self.warm_runner(runner, Source::Another).await;
        }
        let (busy, kind) = match spare {
            Some(busy) => (busy, "spare"),
            None => {
                let busy = self.start_runner(Some(&save)).await;
                let unusable =
                    |error: Error| format!("the save {key} cannot be used: {}", error.cause());
                (busy.map_err(unusable)?, "new")
            }
        };
        let mut line = format!("the save {key} of {age} ago starts a {kind} runner on {worker}");
        let is_named = |path: &&String| {
            self.options.kept_paths.iter().any(|named| Path::new(path).starts_with(named))
        };
        let unnamed = save.description.kept_paths.iter().filter(|path| !is_named(path));
        let flags =
            Vec::from_iter(unnamed.take(MAX_NAMED_PATHS).map(|path| format!("--keep={path}")));
        if !flags.is_empty() {
            line += &format!(" (more comes with {})", flags.join(" "));
        }
        if busy.source == Source::New
            && let Some((_, why)) =
                lock(&self.runners.warm_failures).iter().find(|failure| failure.0 == save)
        {
            line += &format!(" (its --warm has failed here: {why})");
        }
        Ok((busy, line))
    }

    /// A new runner with the files of this call, and with what its job inherits of `save`.
    pub(crate) async fn start_runner(&self, save: Option<&Save>) -> Result<BusyRunner, Error> {
        let deadline = self.runners.worker.settings.fetch_deadline;
        let wait = if save.is_some() && !self.grant.is_spare() { RESTORE_WAIT } else { deadline };
        let runner = within("starting a runner", wait, Box::pin(Runner::start(self, save))).await?;
        let mut busy = self.watch(runner, Source::New);
        let updating = busy.runner.update(self, self.first_turn(self.kept_paths()));
        within("updating a runner", deadline, Box::pin(updating)).await?;
        Ok(busy)
    }

    fn first_turn(&self, kept: KeptPaths) -> Turn {
        Turn::NewJob { kept, renews_times: !self.options.kept_paths.is_empty() }
    }

    fn watch(&self, runner: Runner, source: Source) -> BusyRunner {
        let monitor = &self.runners.worker.disk_monitor;
        let space = &runner.space;
        let monitored = monitor.begin_beyond(&space.folder, space.counted_bytes());
        BusyRunner { runner, monitored, source }
    }

    /// Git changes its own files at any time, so those are not named.
    fn name_restored(&self, restored: &[PathBuf]) -> Result<(), Error> {
        let mut files = restored.iter().filter(|path| path.iter().all(|name| name != ".git"));
        let Some(first) = files.next() else { return Ok(()) };
        let mut line = format!("undid an earlier command's change of ~/{}", first.display());
        line.extend(
            Some(files.count()).filter(|more| *more > 0).map(|more| format!(" and {more} more")),
        );
        self.say(&line)
    }
}
