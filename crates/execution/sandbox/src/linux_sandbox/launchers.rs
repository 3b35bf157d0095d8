//! Starts the launcher with the host's files as they are now, and replaces it when they change.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::MutexGuard;

use super::LinuxSandbox;
use crate::connection::LauncherConnection;
use crate::hidden::{HiddenPaths, HidingPlan};
use crate::host_view::HostView;
use crate::message::Settings;
use crate::tool_watch::{ToolOverlays, ToolWatch};
use crate::{Config, Error, StartError, ToolView as _};

/// The launcher that gets new requests. An earlier one exits when its last execution has dropped
/// the connection.
pub(super) struct CurrentLauncher {
    pub(super) connection: Arc<LauncherConnection>,
    /// The host paths that this launcher hides from actions.
    plan: HidingPlan,
    /// The host paths that it shows. `None` without namespaces.
    view: Option<HostView>,
    tools: Tools,
}

/// How far the tool folders of a launcher are watched.
enum Tools {
    /// They are plain mounts.
    Unwatched,
    /// No action has used them yet. A worker whose actions all have images needs no watches.
    Unused(Arc<ToolOverlays>),
    Watched(Arc<ToolWatch>),
}

impl CurrentLauncher {
    pub(super) const fn tool_watch(&self) -> Option<&Arc<ToolWatch>> {
        match &self.tools {
            Tools::Watched(watch) => Some(watch),
            Tools::Unwatched | Tools::Unused(_) => None,
        }
    }
}

impl LinuxSandbox {
    /// The launcher, started again if it was lost or its mounts no longer fit the host's files.
    pub(super) async fn launcher(
        &self,
        uses_tools: bool,
    ) -> Result<MutexGuard<'_, CurrentLauncher>, Error> {
        let mut current = self.current.lock().await;
        if current.connection.is_lost()
            || current.plan.is_outdated()
            || current.tool_watch().is_some_and(|watch| watch.is_outdated())
            || self.has_host_changed(&mut current.view).await
        {
            self.replace_launcher(&mut current, self.config.clone()).await?;
        }
        if uses_tools && let Tools::Unused(overlays) = &current.tools {
            let overlays = Arc::clone(overlays);
            let launcher = Arc::downgrade(&current.connection);
            let start = move || ToolWatch::start(overlays, launcher);
            match tokio::task::spawn_blocking(start).await.map_err(|_| StartError::Ended)? {
                Ok(watch) => current.tools = Tools::Watched(watch),
                Err(error) => {
                    tracing::warn!(
                        id = "tools_unwatched", %error,
                        "Failed to watch the folders of the worker's tools, so cached results follow only /usr/bin and /usr/local/bin. Raise the sysctls fs.inotify.max_user_watches and max_user_instances, and restart the worker"
                    );
                    // An overlay that nobody watches would keep showing replaced files.
                    let config = Config { watches_tools: false, ..self.config.clone() };
                    self.replace_launcher(&mut current, config).await?;
                }
            }
        }
        Ok(current)
    }

    async fn replace_launcher(
        &self,
        current: &mut CurrentLauncher,
        config: Config,
    ) -> Result<(), StartError> {
        let next = start_launcher(config, &self.settings, &current.plan.hidden_paths).await?;
        if let Some(watch) = std::mem::replace(current, next).tool_watch() {
            watch.retire();
        }
        Ok(())
    }

    /// Whether actions should see other paths than those of `view`.
    async fn has_host_changed(&self, view: &mut Option<HostView>) -> bool {
        let Some(view) = view.as_mut().filter(|view| view.may_be_outdated()) else { return false };
        let config = self.config.clone();
        let folders = self.settings.system_folders.clone();
        match tokio::task::spawn_blocking(move || HostView::list(&folders, &config)).await {
            Ok(now) if now.shows_same(view) => {
                *view = now;
                false
            }
            _ => true,
        }
    }
}

/// Starts a launcher that hides the paths in `config`, and also the files that the `previous`
/// launcher hid.
pub(super) async fn start_launcher(
    config: Config,
    settings: &Settings,
    previous: &HiddenPaths,
) -> Result<CurrentLauncher, StartError> {
    let mut settings = settings.clone();
    let previous = previous.clone();
    let start = move || {
        let mut plan = HidingPlan::default();
        let mut links = Vec::new();
        let view = settings.namespaces.then(|| HostView::list(&settings.system_folders, &config));
        if let Some(view) = &view {
            let hidden = [config.hidden.as_slice(), &config.folders].concat();
            check_disjoint(&config, &hidden)?;
            let hidden = [hidden.as_slice(), &view.secret_folders].concat();
            // A part of `/etc` may lie elsewhere, behind a symlink.
            let shown = [settings.system_folders.as_slice(), &view.mounted].concat();
            plan = HidingPlan::new(&hidden, &shown, &previous);
            plan.watch_folders(&config.folders);
            settings.system_folders.clone_from(&view.mounted);
            settings.copied_files.clone_from(&view.copied);
            (links, settings.tool_folders) =
                view.tools.iter().cloned().partition(|path| path.is_symlink());
        }
        settings.hidden_paths = plan.hidden_paths.clone();
        let (connection, overlays) =
            LauncherConnection::start(config.launcher.as_deref(), &settings)?;
        let tools = match overlays.filter(|overlays| !overlays.folders.is_empty()) {
            Some(overlays) => Tools::Unused(Arc::new(ToolOverlays { links, ..overlays })),
            None => Tools::Unwatched,
        };
        Ok(CurrentLauncher { connection: Arc::new(connection), plan, view, tools })
    };
    tokio::task::spawn_blocking(start).await.unwrap_or(Err(StartError::Ended))
}

/// Fails if a folder that must be shown is a hidden one, or lies in one.
fn check_disjoint(config: &Config, hidden: &[PathBuf]) -> Result<(), StartError> {
    for folder in &config.extra_system_folders {
        let Ok(real) = fs::canonicalize(folder) else { continue };
        let contains_folder =
            |path: &&PathBuf| fs::canonicalize(path).is_ok_and(|shown| real.starts_with(shown));
        let secret_folder = Some(folder).filter(|folder| (config.is_secret_folder)(folder));
        if let Some(hidden) = hidden.iter().find(contains_folder).or(secret_folder) {
            let why = format!("the node hides {} from them", hidden.display());
            let what = format!("show a folder to actions: {}", folder.display());
            return Err(StartError::Show { what, source: std::io::Error::other(why) });
        }
    }
    Ok(())
}
