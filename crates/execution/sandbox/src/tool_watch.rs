//! Sees which of the host's files the actions of one launcher open, without privileges (ADR 156).
//!
//! The launcher shows each tool folder through an overlay of its own. Only actions open files in
//! it, so inotify on the overlay reports their opens and none of the host's.
//!
//! An overlay keeps showing a file that it has looked up after the host has replaced that file. So
//! a second inotify instance watches the host's folders, and the launcher is replaced when a change
//! concerns a name that the overlay has cached. The old launcher then keeps emptying the caches of
//! its overlays, for the actions and runners that it still has.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::OsStr;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use std::{fs, io, thread};

use rustix::event::{Timespec, epoll};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use crate::ToolView;
use crate::connection::LauncherConnection;
use crate::message::Call;

/// The kernel queues 16,384 events. Reading them in batches saves a wake-up for each.
const READ_EVERY: Duration = Duration::from_millis(10);

/// The reading thread of a dropped watch ends after this time.
const IDLE_WAIT: Timespec = Timespec { tv_sec: 30, tv_nsec: 0 };

/// A lookup in the kernel's cache also fails while any mount changes, so it is repeated.
const CACHE_LOOKUPS: usize = 8;

const CHANGES: WatchFlags = WatchFlags::CREATE
    .union(WatchFlags::DELETE)
    .union(WatchFlags::MOVE)
    .union(WatchFlags::MODIFY)
    .union(WatchFlags::ATTRIB);

/// The overlays of one launcher.
#[derive(Debug)]
pub(crate) struct ToolOverlays {
    /// The root that its actions see.
    pub(crate) root: OwnedFd,
    pub(crate) folders: Vec<PathBuf>,
    /// The symlinks that actions see outside those folders, such as `/opt/current`.
    pub(crate) links: Vec<PathBuf>,
}

pub(crate) struct ToolWatch {
    overlays: Arc<ToolOverlays>,
    state: Mutex<State>,
}

struct State {
    overlays: Arc<ToolOverlays>,
    launcher: Weak<LauncherConnection>,
    opens: Watches,
    /// `None` once the view is outdated.
    changes: Option<Watches>,
    links: BTreeSet<PathBuf>,
    /// For each path, the links that lead to it. `None` after a link has changed.
    links_to: Option<HashMap<PathBuf, Vec<PathBuf>>>,
    /// The files that are in `unreported`, or have been.
    opened: HashSet<PathBuf>,
    /// `None` after the kernel has dropped events.
    unreported: Option<Vec<PathBuf>>,
}

/// An inotify instance, and the folder of each of its watches as actions name it.
struct Watches {
    inotify: OwnedFd,
    folders: HashMap<i32, PathBuf>,
}

impl ToolWatch {
    /// Watches each folder of `overlays` twice, which blocks for some 100 ms.
    pub(crate) fn start(
        overlays: Arc<ToolOverlays>,
        launcher: Weak<LauncherConnection>,
    ) -> io::Result<Arc<Self>> {
        let opens = Watches::new()?;
        let changes = Watches::new()?;
        // Unlike a duplicate, a registration does not keep an instance open.
        let readiness = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        for watches in [&opens, &changes] {
            let data = epoll::EventData::new_u64(0);
            epoll::add(&readiness, &watches.inotify, data, epoll::EventFlags::IN)?;
        }
        let mut state = State {
            overlays: Arc::clone(&overlays),
            launcher,
            opens,
            changes: Some(changes),
            links: overlays.links.iter().cloned().collect(),
            links_to: None,
            opened: HashSet::new(),
            unreported: Some(Vec::new()),
        };
        state.watch_trees(overlays.folders.clone())?;
        state.links_to = Some(links_by_target(&state.links));
        let watch = Arc::new(Self { overlays, state: Mutex::new(state) });
        let watched = Arc::downgrade(&watch);
        thread::Builder::new()
            .name("sandbox-tools".into())
            .spawn(move || read_until_dropped(&readiness, &watched))?;
        Ok(watch)
    }

    /// Notes that no further action starts in this view.
    pub(crate) fn retire(&self) {
        self.updated().mark_outdated();
    }

    /// The state after all events so far.
    fn updated(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.read_opens();
        if !state.is_unchanged() {
            state.mark_outdated();
        }
        state
    }
}

impl ToolView for ToolWatch {
    fn take_opened(&self) -> Option<Vec<PathBuf>> {
        self.updated().unreported.replace(Vec::new())
    }

    fn forget_opened(&self) {
        self.updated().opened.clear();
    }

    fn is_outdated(&self) -> bool {
        self.updated().changes.is_none()
    }

    fn covers(&self, folder: &Path) -> bool {
        self.overlays.folders.iter().any(|covered| folder.starts_with(covered))
    }
}

impl State {
    fn mark_outdated(&mut self) {
        if self.changes.take().is_some()
            && let Some(launcher) = self.launcher.upgrade()
        {
            launcher.notify(&Call::ToolsChanged);
        }
    }

    fn watch_trees(&mut self, mut waiting: Vec<PathBuf>) -> io::Result<()> {
        let Some(changes) = &mut self.changes else { return Ok(()) };
        while let Some(folder) = waiting.pop() {
            // Before the listing, so that no new entry is missed.
            let is_shown =
                self.opens.add(&self.overlays.path_of(&folder), &folder, WatchFlags::OPEN)?
                    && changes.add(&folder, &folder, CHANGES)?;
            let Some(Ok(entries)) = is_shown.then(|| fs::read_dir(&folder)) else { continue };
            for entry in entries {
                let entry = entry?;
                let kind = entry.file_type()?;
                if kind.is_dir() {
                    waiting.push(folder.join(entry.file_name()));
                } else if kind.is_symlink() {
                    self.links.insert(folder.join(entry.file_name()));
                }
            }
        }
        Ok(())
    }

    fn read_opens(&mut self) {
        let Some(events) = self.opens.read() else {
            self.unreported = None;
            self.opened.clear();
            return;
        };
        for (kind, path) in events {
            if kind == ReadFlags::OPEN && !self.opened.contains(&path) {
                self.report(&path);
                self.opened.insert(path);
            }
        }
    }

    /// Reports `file`, and the other paths that have decided which file the action got.
    fn report(&mut self, file: &Path) {
        let Some(unreported) = &mut self.unreported else { return };
        let links_to = self.links_to.get_or_insert_with(|| links_by_target(&self.links));
        let file = python_source(file).unwrap_or_else(|| file.to_owned());
        let links = file.ancestors().filter_map(|target| links_to.get(target)).flatten();
        for path in links.chain([&file]) {
            unreported.push(path.clone());
            // A program that is installed there later comes first in the default `PATH`.
            if let Ok(program) = path.strip_prefix("/usr/bin") {
                unreported.push(Path::new("/usr/local/bin").join(program));
            }
        }
    }

    /// Reads the host's changes. Returns whether actions still see what the host has.
    fn is_unchanged(&mut self) -> bool {
        let Some(events) = self.changes.as_ref().and_then(Watches::read) else { return false };
        for (kind, path) in events {
            let has_appeared = kind.intersects(ReadFlags::CREATE | ReadFlags::MOVED_TO);
            let has_left = kind.intersects(ReadFlags::DELETE | ReadFlags::MOVED_FROM);
            // The walk has looked up each folder, and a deleted one shows nothing.
            let is_deleted_folder = kind == ReadFlags::DELETE | ReadFlags::ISDIR;
            if self.opened.contains(&path)
                || (has_appeared || has_left)
                    && !is_deleted_folder
                    && self.overlays.has_cached(&path)
            {
                return false;
            }
            if !has_appeared {
                continue;
            }
            let known_links = self.links.len();
            if kind.contains(ReadFlags::ISDIR) && self.watch_trees(vec![path.clone()]).is_err() {
                return false;
            }
            let is_link = path.is_symlink();
            if is_link {
                self.links.insert(path);
            }
            if is_link || self.links.len() > known_links {
                // The link may lead to a file that was opened before.
                self.opened.clear();
            }
            // A new file may be the target of a link that has led nowhere.
            self.links_to = None;
        }
        true
    }
}

impl ToolOverlays {
    /// The path by which this process reaches the file that actions see at `path`.
    fn path_of(&self, path: &Path) -> PathBuf {
        Path::new(&format!("/proc/self/fd/{}", self.root.as_raw_fd())).join(relative(path))
    }

    /// Whether an overlay remembers the file at `path`, or that there is none. Asking adds nothing
    /// to its cache. A kernel before 5.12 cannot tell, and the answer is then yes.
    fn has_cached(&self, path: &Path) -> bool {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let look_up = || {
            rustix::fs::openat2(
                &self.root,
                relative(path),
                flags,
                Mode::empty(),
                ResolveFlags::CACHED,
            )
        };
        (0..CACHE_LOOKUPS).any(|_| look_up().err() != Some(Errno::AGAIN))
    }
}

impl Watches {
    fn new() -> io::Result<Self> {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        Ok(Self { inotify, folders: HashMap::new() })
    }

    /// Watches the folder at `path`. Returns false if it is gone, hidden or closed to this user.
    fn add(&mut self, path: &Path, folder: &Path, events: WatchFlags) -> io::Result<bool> {
        let flags = events | WatchFlags::ONLYDIR | WatchFlags::DONT_FOLLOW;
        match inotify::add_watch(&self.inotify, path, flags) {
            Ok(watch) => _ = self.folders.insert(watch, folder.to_owned()),
            Err(Errno::NOENT | Errno::NOTDIR | Errno::ACCESS | Errno::NAMETOOLONG) => {
                return Ok(false);
            }
            Err(error) => return Err(error.into()),
        }
        Ok(true)
    }

    /// The queued events about entries of the folders. `None` if some are lost.
    fn read(&self) -> Option<Vec<(ReadFlags, PathBuf)>> {
        let mut buffer = [MaybeUninit::uninit(); 16 << 10];
        let mut reader = inotify::Reader::new(&self.inotify, &mut buffer);
        let mut events = Vec::new();
        loop {
            let event = match reader.next() {
                Err(Errno::AGAIN) => return Some(events),
                event => event.ok()?,
            };
            if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                return None;
            }
            if let Some((folder, name)) = self.folders.get(&event.wd()).zip(event.file_name()) {
                events.push((event.events(), folder.join(OsStr::from_bytes(name.to_bytes()))));
            }
        }
    }
}

fn read_until_dropped(readiness: &OwnedFd, watch: &Weak<ToolWatch>) {
    loop {
        let mut ready = [MaybeUninit::uninit(); 2];
        let _interrupted = epoll::wait(readiness, &mut ready, Some(&IDLE_WAIT));
        thread::sleep(READ_EVERY);
        let Some(watch) = watch.upgrade() else { return };
        drop(watch.updated());
    }
}

fn links_by_target(links: &BTreeSet<PathBuf>) -> HashMap<PathBuf, Vec<PathBuf>> {
    let mut by_target = HashMap::<_, Vec<_>>::new();
    for link in links {
        // A link such as `/usr/bin/X11 -> .` would count as used with every file beside it.
        if let Ok(target) = link.canonicalize()
            && !link.starts_with(&target)
        {
            by_target.entry(target).or_default().push(link.clone());
        }
    }
    by_target
}

/// The source of a compiled Python module (PEP 3147). Python does not open the source, and the
/// compiled file differs between machines that were installed on different days.
fn python_source(file: &Path) -> Option<PathBuf> {
    let cache = file.parent().filter(|folder| folder.ends_with("__pycache__"))?;
    let (module, _) = file.file_name()?.to_str()?.split_once('.')?;
    Some(cache.with_file_name(format!("{module}.py")))
}

fn relative(path: &Path) -> &Path {
    path.strip_prefix("/").unwrap_or(path)
}
