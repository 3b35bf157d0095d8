//! Gets a call its runner, and says where that comes from: from the call's own job, from another
//! job, from a spare, from a save, or from nothing.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bbb_disk::ExternalPin;
use bbb_platform::run::CallOptions;
use bbb_sandbox_api::Network;
use bbb_sync::with_causes;

use super::{
    call::{BusyRunner, Call},
    pool::{BusyEntry, Found},
    runner::Runner,
    saves::{Save, now_ms},
};
use crate::{
    error::{Error, within},
    run::persistent::root::checkout::EarlierChanges,
};

/// How many kept paths of a save a line names.
const MAX_NAMED_PATHS: usize = 5;

/// What a runner's caches descend from.
#[derive(Default)]
pub(super) struct Lineage {
    /// When its first ancestor started from nothing, in Unix milliseconds. That also names it.
    pub(super) begun_ms: u64,
    /// Whether a save has had this lineage.
    pub(super) is_stored: Arc<AtomicBool>,
    /// Set while the runner is a spare.
    pub(super) spare_of: Option<Save>,
    /// What the calls of its job have named with `--keep`.
    pub(super) kept_paths: Vec<String>,
    /// Whether a call has asked to save it.
    is_for_saving: bool,
    has_failed_call: bool,
    pub(super) has_failed_call_of_other_job: bool,
}

impl Lineage {
    pub(super) fn of_cold_start() -> Self {
        Self { begun_ms: now_ms(), ..Self::default() }
    }

    pub(super) fn of_save(save: &Save) -> Self {
        let is_stored = Arc::new(true.into());
        Self { begun_ms: save.description.begun_ms, is_stored, ..Self::default() }
    }

    pub(super) fn note_call(&mut self, options: &CallOptions, has_passed: bool) {
        self.kept_paths.extend(options.kept_paths.iter().cloned());
        self.kept_paths.sort();
        self.kept_paths.dedup();
        self.is_for_saving |= options.saves;
        self.has_failed_call |= !has_passed;
    }

    fn pass_to_next_job(&mut self) {
        self.spare_of = None;
        self.kept_paths.clear();
        self.has_failed_call_of_other_job = self.has_failed_call;
    }
}

impl Call {
    /// A runner that has the call's files: the one that was found if that works, or else a new one.
    /// Tells the caller which.
    pub(super) async fn updated_runner(
        &self,
        entry: &BusyEntry,
        mut found: Found<Runner>,
    ) -> Result<BusyRunner, Error> {
        let was_own = matches!(found, Found::Own { .. });
        let lacks_previous = matches!(found, Found::Own { has_previous_call: false, .. });
        if let Found::OfAnotherJob(runner) = &found
            && !self.may_take_over(&runner.lineage).await
        {
            found = Found::Nothing;
        }
        let deadline = self.runners.settings.fetch_deadline;
        let busy = match self.warm_runner(found).await {
            Some(busy) => busy,
            None => within("updating a runner", deadline, Box::pin(self.new_runner())).await?,
        };
        let has_steps = (was_own || self.options.previous_call.is_some()) && !self.options.is_fresh;
        if was_own && busy.is_warm && !busy.was_spare {
            if lacks_previous {
                self.say("this job's previous call had another runner, so its files are not here")?;
            }
        } else if entry.is_beside_another {
            self.say("another call has this job's runner, so the files of its earlier steps are not here")?;
        } else if has_steps {
            self.say("this job's runner has ended, is busy or has another image or platform, so the files of its earlier steps are gone")?;
        }
        Ok(busy)
    }

    /// A runner does not outlive the removal of its save. And a job that saves gets no runner that
    /// it could not save, or whose lineage is due for renewal.
    async fn may_take_over(&self, lineage: &Lineage) -> bool {
        let is_for_saving = self.options.saves || lineage.is_for_saving;
        let is_spent = lineage.has_failed_call || self.is_due_for_renewal(lineage.begun_ms);
        !(is_for_saving && is_spent || self.is_withdrawn(lineage).await)
    }

    /// `None` if there is none, or it cannot be used.
    async fn warm_runner(&self, found: Found<Runner>) -> Option<BusyRunner> {
        let updating = self.update_warm_runner(found);
        let warm =
            within("updating a runner", self.runners.settings.fetch_deadline, updating).await;
        // An earlier command may have caused it, for example by a folder's permissions.
        warm.inspect_err(|it| tracing::debug!(error = with_causes(it), "Replacing a runner"))
            .ok()?
    }

    async fn update_warm_runner(&self, found: Found<Runner>) -> Result<Option<BusyRunner>, Error> {
        let (mut runner, is_own) = match found {
            Found::Own { runner, .. } => (runner, true),
            Found::OfAnotherJob(runner) => (runner, false),
            Found::Nothing => return Ok(None),
        };
        let Some(pin) = runner.pin_if_intact().await else { return Ok(None) };
        let was_spare = runner.lineage.spare_of.is_some();
        let earlier = if !is_own {
            let kept;
            (runner, kept) = runner.end_job(self).await?;
            runner.lineage.pass_to_next_job();
            EarlierChanges::Go(kept)
        } else if self.options.keeps_edits {
            EarlierChanges::Stay
        } else {
            EarlierChanges::StayBesideSentFiles
        };
        let mut busy = BusyRunner { is_warm: true, was_spare, ..self.watch(runner, pin) };
        let restored = busy.runner.update(self, earlier).await?;
        self.name_restored(&restored)?;
        Ok(Some(busy))
    }

    async fn new_runner(&self) -> Result<BusyRunner, Error> {
        let worker = &self.runners.settings.worker;
        let saved = match self.save_to_start_from().await {
            Ok(Some(save)) => self.runner_of_save(save).await.map_err(Some),
            Ok(None) => Err(None),
            Err(why) => Err(Some(why)),
        };
        let (busy, mut line) = match saved {
            Ok(saved) => saved,
            Err(why) => {
                let (runner, pin) = Runner::start(self, None).await?;
                let mut busy = self.watch(runner, pin);
                busy.runner.update(self, EarlierChanges::StayBesideSentFiles).await?;
                let why = why.map(|why| format!(" ({why})")).unwrap_or_default();
                (busy, format!("cold start in a new runner on {worker}{why}"))
            }
        };
        line.extend(self.network_refusal.iter().map(|why| format!(", without the network: {why}")));
        if self.prepared.network == Network::Internet {
            line += ", which reaches only public addresses";
        }
        self.say(&line).map(|()| busy)
    }

    /// The spare of `save`, or else a copy of it, with the line for the caller.
    async fn runner_of_save(&self, save: Save) -> Result<(BusyRunner, String), String> {
        let spare = self.take_spare(&save).map_or(Found::Nothing, Found::OfAnotherJob);
        let (busy, kind) = match self.warm_runner(spare).await {
            Some(busy) => (busy, "spare"),
            None => (self.copy_of_save(&save).await?, "new"),
        };
        let (key, age, worker) = (&save.key, save.age_text(), &self.runners.settings.worker);
        let mut line = format!("the save {key} of {age} ago starts a {kind} runner on {worker}");
        let is_named = |path: &&String| {
            self.options.kept_paths.iter().any(|named| Path::new(path).starts_with(named))
        };
        let unnamed = save.description.kept_paths.iter().filter(|path| !is_named(path));
        let flags = Vec::from_iter(unnamed.take(MAX_NAMED_PATHS).map(|it| format!("--keep={it}")));
        line.extend((!flags.is_empty()).then(|| format!(" (more comes with {})", flags.join(" "))));
        let failure = self.runners.ready.warm_failure(&save).filter(|_| !busy.was_spare);
        line.extend(failure.map(|why| format!(" (its --warm has failed here: {why})")));
        Ok((busy, line))
    }

    /// A new runner with the caches of `save` and the files of this call.
    pub(super) async fn copy_of_save(&self, save: &Save) -> Result<BusyRunner, String> {
        let copying = async {
            let ready = self.ready_copy(save).await?;
            let started = Runner::start(self, Some(ready)).await;
            let discard = |_: &Error| self.runners.ready.discard(&self.copy_name(&save.key));
            let (runner, pin) = started.inspect_err(discard)?;
            let mut busy = self.watch(runner, pin);
            busy.runner.update(self, EarlierChanges::Go(self.kept_paths(&[]))).await?;
            Ok(busy)
        };
        copying.await.map_err(|error: Error| {
            format!("the save {} cannot be used: {}", save.key, error.cause())
        })
    }

    fn watch(&self, runner: Runner, _pin: ExternalPin) -> BusyRunner {
        let counted_bytes = runner.space.counted_bytes.load(Ordering::Relaxed);
        let monitored = self.runners.disk_monitor.begin_beyond(&runner.space.folder, counted_bytes);
        BusyRunner { runner, monitored, is_warm: false, was_spare: false, _pin }
    }

    /// Git changes its own files at any time, so those are not named.
    fn name_restored(&self, restored: &[PathBuf]) -> Result<(), Error> {
        let mut files = restored.iter().filter(|path| path.iter().all(|name| name != ".git"));
        let Some(first) = files.next() else { return Ok(()) };
        let mut line = format!("undid an earlier command's change of ~/{}", first.display());
        line.extend(Some(files.count()).filter(|it| *it > 0).map(|it| format!(" and {it} more")));
        self.say(&line)
    }
}
