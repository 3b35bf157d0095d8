//! The worker's part: collects the tools that its commands use, and begins a new toolset when one
//! of them changes.
//!
//! A result names a toolset only if its command has begun and ended in that toolset. So an update
//! during a command costs that result its hits, and never gives it a wrong stamp.

use std::{collections::HashMap, fmt, io, sync::Arc};

use bbb_dyn_async::dyn_async;
use bbb_sandbox_api::{Sandbox, ToolView};
use tokio::sync::{Mutex, MutexGuard, Notify};

use crate::{
    messages::{MAX_NAME_BYTES, MAX_TOOLSET, Stamp, Tool},
    versions::{PROGRAM_FOLDERS, Versions},
};

/// The source of the view in which commands start. It is the sandbox, except in tests.
#[dyn_async]
pub trait Viewer: Send + Sync + 'static {
    /// See [`Sandbox::tool_view`].
    async fn tool_view(&self) -> Result<Option<Arc<dyn ToolView>>, bbb_sandbox_api::Error>;
}

#[dyn_async]
impl Viewer for Arc<dyn Sandbox> {
    async fn tool_view(&self) -> Result<Option<Arc<dyn ToolView>>, bbb_sandbox_api::Error> {
        Sandbox::tool_view(&**self).await
    }
}

/// Records the toolsets of one worker.
pub struct ToolRecorder {
    pub(crate) viewer: Box<dyn Viewer>,
    versions: Arc<Versions>,
    /// Locked while new tools are hashed, because the commands that end meanwhile may have used
    /// them too.
    pub(crate) state: Mutex<State>,
    pub(crate) has_news: Notify,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) toolset: u64,
    pub(crate) used: Vec<Tool>,
    /// The place of each name in `used`.
    places: HashMap<String, usize>,
    /// Opened files that are being hashed. They stay here if that action is cancelled meanwhile.
    unhashed: Vec<String>,
    /// The latest view in which a command has begun.
    pub(crate) view: Option<Arc<dyn ToolView>>,
    /// See [`ToolUse::epoch`].
    epoch: u64,
}

/// One command's use of the worker's tools.
pub struct ToolUse {
    recorder: Arc<ToolRecorder>,
    toolset: u64,
    source: Source,
    /// A process that has outlived a command may serve another one only of the same epoch.
    /// Otherwise it may have loaded tools that have changed, or see files that are gone.
    pub epoch: u64,
}

/// Where a command finds its files.
enum Source {
    DefaultImage,
    WatchedHost(Arc<dyn ToolView>),
    UnwatchedHost,
}

impl ToolRecorder {
    /// A recorder with an empty toolset.
    pub fn new(viewer: impl Viewer, versions: Versions) -> Arc<Self> {
        let mut state = State::default();
        state.begin_toolset();
        Arc::new(Self {
            viewer: Box::new(viewer),
            versions: Arc::new(versions),
            state: Mutex::new(state),
            has_news: Notify::new(),
        })
    }

    /// Call this just before a command starts on the host's files, or else in the default image.
    ///
    /// # Errors
    /// If the sandbox cannot start any command.
    pub async fn begin(
        self: &Arc<Self>,
        is_on_host: bool,
    ) -> Result<ToolUse, bbb_sandbox_api::Error> {
        let mut state = self.state.lock().await;
        let mut source = Source::DefaultImage;
        if is_on_host {
            let view = self.viewer.tool_view().await?;
            if view.as_ref().map(address) != state.view.as_ref().map(address) {
                self.verify(&mut state).await;
                // A command of an earlier toolset may have taken the files that were opened so far.
                view.iter().for_each(|view| view.forget_opened());
                state.view.clone_from(&view);
                state.epoch += 1;
            }
            source = view.map_or(Source::UnwatchedHost, Source::WatchedHost);
        }
        Ok(ToolUse {
            recorder: Arc::clone(self),
            toolset: state.toolset,
            epoch: state.epoch,
            source,
        })
    }

    /// The tools with these names, as they are now.
    pub(crate) async fn current(&self, names: Vec<String>) -> io::Result<Vec<Tool>> {
        let versions = Arc::clone(&self.versions);
        bbb_sync::spawn_blocking(move || versions.of_all(names)).await?
    }

    /// Ends the toolset unless all its tools are unchanged.
    pub(crate) async fn verify(&self, state: &mut State) {
        let names = state.used.iter().map(|tool| tool.name.clone()).collect();
        let current = self.current(names).await;
        self.add(state, current);
    }

    /// Adds the tools that the toolset lacks. Ends it instead if it has another version of one.
    fn add(&self, state: &mut State, tools: io::Result<Vec<Tool>>) {
        let tools = match tools {
            Ok(tools) => tools,
            Err(error) => return self.end_toolset(state, &format!("one cannot be read: {error}")),
        };
        if let Some(changed) = tools.iter().find(|tool| state.has_other_version(tool)) {
            return self.end_toolset(state, &format!("{} has changed", changed.name));
        }
        for tool in tools {
            if state.places.contains_key(&tool.name) {
                continue;
            }
            if state.used.len() == MAX_TOOLSET {
                return self.end_toolset(state, &format!("they are more than {MAX_TOOLSET}"));
            }
            state.places.insert(tool.name.clone(), state.used.len());
            state.used.push(tool);
            self.has_news.notify_one();
        }
    }

    fn end_toolset(&self, state: &mut State, why: &str) {
        tracing::info!(
            why,
            "Recording the worker's tools anew; the results of running actions are not served again, and earlier results are served while a worker of the pool has their tools"
        );
        state.begin_toolset();
        self.has_news.notify_one();
    }

    /// Adds the files that commands have opened in `view`.
    async fn add_opened(&self, state: &mut State, view: &dyn ToolView) {
        let Some(opened) = view.take_opened() else {
            return self.end_toolset(state, "the kernel has dropped events about opened files");
        };
        let names = opened.into_iter().filter_map(|path| path.into_os_string().into_string().ok());
        state.unhashed.extend(names.filter(|name| name.len() <= MAX_NAME_BYTES));
        if state.unhashed.is_empty() {
            return;
        }
        let tools = self.current(state.unhashed.clone()).await;
        state.unhashed.clear();
        let is_new = |tool: &Tool| !state.places.contains_key(&tool.name);
        if tools.as_ref().is_ok_and(|tools| tools.iter().any(is_new)) && view.is_outdated() {
            return self
                .end_toolset(state, "a file may have changed after a command had opened it");
        }
        self.add(state, tools);
    }
}

impl ToolUse {
    /// Call this after the command has ended.
    pub async fn finish(&self) -> Stamp {
        let Some(state) = self.record().await else { return Stamp::MIXED };
        Stamp { toolset: state.toolset, tools: state.used.len() as u32 }
    }

    /// Like [`Self::finish`], but returns the tools themselves, unless they have changed.
    pub async fn finish_with_tools(&self) -> Option<Vec<Tool>> {
        Some(self.record().await?.used.clone())
    }

    /// Counts `tools` as used, because the command inherits files that were made with them.
    ///
    /// # Errors
    /// With the name of one that this worker does not have.
    pub async fn inherit(&self, tools: Vec<Tool>) -> Result<(), String> {
        let names = tools.iter().map(|tool| tool.name.clone()).collect();
        let mut state = self.recorder.state.lock().await;
        let current = self.recorder.current(names).await.map_err(|error| error.to_string())?;
        if let Some((_, changed)) = current.iter().zip(tools).find(|(own, tool)| *own != tool) {
            return Err(changed.name);
        }
        self.recorder.add(&mut state, Ok(current));
        Ok(())
    }

    async fn record(&self) -> Option<MutexGuard<'_, State>> {
        let recorder = &*self.recorder;
        let mut state = recorder.state.lock().await;
        if state.toolset != self.toolset {
            return None;
        }
        let mut names: Vec<_> = recorder.versions.setting_names().collect();
        match &self.source {
            Source::DefaultImage => {}
            Source::UnwatchedHost => names.extend(PROGRAM_FOLDERS.map(str::to_owned)),
            Source::WatchedHost(view) => {
                recorder.add_opened(&mut state, &**view).await;
                if view.is_outdated() {
                    // The view may have been replaced just before the command started.
                    if let Some(next) = recorder.viewer.tool_view().await.ok()? {
                        recorder.add_opened(&mut state, &*next).await;
                    }
                    recorder.verify(&mut state).await;
                }
                let unwatched =
                    PROGRAM_FOLDERS.into_iter().filter(|folder| !view.covers(folder.as_ref()));
                names.extend(unwatched.map(str::to_owned));
            }
        }
        names.retain(|name| !state.places.contains_key(name));
        if !names.is_empty() {
            let tools = recorder.current(names).await;
            recorder.add(&mut state, tools);
        }
        (state.toolset == self.toolset).then_some(state)
    }
}

impl State {
    fn begin_toolset(&mut self) {
        self.toolset = bbb_sync::random().max(1);
        self.used.clear();
        self.places.clear();
        self.unhashed.clear();
        self.epoch += 1;
        if let Some(view) = &self.view {
            view.forget_opened();
        }
    }

    fn has_other_version(&self, tool: &Tool) -> bool {
        self.places.get(&tool.name).is_some_and(|&place| self.used[place] != *tool)
    }
}

impl fmt::Debug for ToolRecorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ToolRecorder").finish_non_exhaustive()
    }
}

fn address(view: &Arc<dyn ToolView>) -> usize {
    Arc::as_ptr(view).addr()
}
