//! Derives `DEVELOPER_DIR` and `SDKROOT`, which Bazel leaves to the executor because they differ
//! between Macs.
//!
//! A version matches as in Bazel's `xcode-locator`: it is `15.4.0.15F31d`, which ends in the build,
//! or a prefix such as `15.4`, which means the newest such Xcode. Another Xcode never stands in,
//! because the result would be cached under the key of the one that was asked for.

use std::{
    collections::HashMap,
    ffi::{OsStr, OsString},
    fs,
    io::{self, PipeReader},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::Mutex,
    time::Duration,
};

use bbb_sandbox_api::{DEFAULT_SEARCH_PATH, Error, Request, Status};
use bbb_sync::lock;
use quick_xml::{Reader, events::Event};

use crate::{process_group, setup_error, variable};

const DEVELOPER_DIR: &str = "DEVELOPER_DIR";
const SDKROOT: &str = "SDKROOT";

/// The first call of `xcrun` after an installation can take long.
const XCRUN_TIMEOUT: Duration = Duration::from_secs(45);
const MAX_XCRUN_BYTES: u64 = 16 << 10;

/// How many SDKs are remembered.
const MAX_SDKS: usize = 256;

/// The copies of Xcode on this machine. They are listed for each action that names one, so updates
/// need no restart.
#[derive(Debug)]
pub struct Xcodes {
    folder: PathBuf,
    xcrun: PathBuf,
    /// The cached SDK paths from `xcrun`, by Xcode and SDK name.
    sdks: Mutex<HashMap<(Xcode, OsString), PathBuf>>,
}

/// One copy of Xcode.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Xcode {
    /// Three numbers and the build, as Bazel writes them: `15.4.0.15F31d`.
    pub version: String,
    /// Its folder `Contents/Developer`.
    pub developer_dir: PathBuf,
}

impl Xcodes {
    /// The applications in `folder`, with the program `xcrun` to ask them for their SDKs.
    pub fn new(folder: PathBuf, xcrun: PathBuf) -> Self {
        Self { folder, xcrun, sdks: Mutex::default() }
    }

    /// All installed Xcodes, oldest first. Blocks.
    pub fn list(&self) -> Vec<Xcode> {
        let applications = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        let mut found: Vec<_> = applications.filter_map(|it| Xcode::at(&it.path())).collect();
        found.sort_by_cached_key(|xcode| {
            let numbers: Vec<u32> =
                xcode.version.split('.').map_while(|it| it.parse().ok()).collect();
            (numbers, xcode.version.clone(), xcode.developer_dir.clone())
        });
        found
    }

    /// The variables that `request` needs and does not set itself. Blocks.
    pub(crate) fn variables(
        &self,
        request: &Request,
        cancelled: &PipeReader,
    ) -> Result<Vec<(OsString, OsString)>, Error> {
        let given = |name| variable(request, name).filter(|value| !value.is_empty());
        let mut variables = Vec::new();
        let mut developer_dir = given(DEVELOPER_DIR).map(PathBuf::from);
        if let (None, Some(version)) = (&developer_dir, given("XCODE_VERSION_OVERRIDE")) {
            let what = format!("find Xcode {} (XCODE_VERSION_OVERRIDE)", version.display());
            let found = self.find(version).map_err(setup_error(what))?;
            variables.push((DEVELOPER_DIR.into(), found.clone().into()));
            developer_dir = Some(found);
        }
        if let (None, Some(platform)) = (given(SDKROOT), given("APPLE_SDK_PLATFORM")) {
            let what = format!("find the SDK {} (APPLE_SDK_PLATFORM)", platform.display());
            let name = platform.to_ascii_lowercase();
            let found = self.sdk(developer_dir.as_deref(), name, request, cancelled);
            variables.push((SDKROOT.into(), found.map_err(setup_error(what))?.into()));
        }
        Ok(variables)
    }

    /// The developer folder for a version. Since Bazel 8.3, the version may be such a folder
    /// itself.
    fn find(&self, version: &OsStr) -> io::Result<PathBuf> {
        let path = Path::new(version);
        if path.is_absolute() && path.is_dir() {
            return Ok(path.to_owned());
        }
        let all = self.list();
        let prefix = format!("{}.", version.display());
        if let Some(xcode) = all.iter().rfind(|it| format!("{}.", it.version).starts_with(&prefix))
        {
            return Ok(xcode.developer_dir.clone());
        }
        let versions: Vec<_> = all.iter().map(|xcode| xcode.version.as_str()).collect();
        let versions = if all.is_empty() { "none".to_owned() } else { versions.join(", ") };
        Err(io::Error::other(format!(
            "this worker has {versions} in {}; install it there, or choose another with Bazel's --xcode_version",
            self.folder.display()
        )))
    }

    /// The folder of an SDK. Without `developer_dir`, it is that of the tools that `xcode-select`
    /// has chosen.
    fn sdk(
        &self,
        developer_dir: Option<&Path>,
        name: OsString,
        request: &Request,
        cancelled: &PipeReader,
    ) -> io::Result<PathBuf> {
        // A cached path is valid only as long as the same Xcode is in that folder.
        let xcode = developer_dir.and_then(|dir| {
            Xcode::at(dir.parent()?.parent()?).filter(|xcode| xcode.developer_dir == dir)
        });
        let key = xcode.map(|xcode| (xcode, name.clone()));
        let known = key.as_ref().and_then(|key| lock(&self.sdks).get(key).cloned());
        if let Some(sdk) = known.filter(|sdk| sdk.is_dir()) {
            return Ok(sdk);
        }
        let sdk = self.run_xcrun(developer_dir, name, request, cancelled)?;
        let mut sdks = lock(&self.sdks);
        if sdks.len() >= MAX_SDKS {
            sdks.clear();
        }
        sdks.extend(key.map(|key| (key, sdk.clone())));
        Ok(sdk)
    }

    /// Runs `xcrun` like a command. Its output passes through the temporary folder of `action`.
    fn run_xcrun(
        &self,
        developer_dir: Option<&Path>,
        name: OsString,
        action: &Request,
        cancelled: &PipeReader,
    ) -> io::Result<PathBuf> {
        let [stdout, stderr] = ["xcrun-out", "xcrun-err"].map(|it| action.temporary.join(it));
        fs::write(&stdout, "")?;
        fs::write(&stderr, "")?;
        let arguments =
            vec![self.xcrun.clone().into(), "--sdk".into(), name, "--show-sdk-path".into()];
        let mut request =
            Request::new(arguments, action.root.clone(), action.temporary.clone(), stdout, stderr);
        request.environment.push(("PATH".into(), DEFAULT_SEARCH_PATH.into()));
        request.environment.extend(developer_dir.map(|dir| (DEVELOPER_DIR.into(), dir.into())));
        request.timeout = Some(XCRUN_TIMEOUT);
        request.limits.stream_bytes = Some(MAX_XCRUN_BYTES);
        let exit = process_group::run(&request, cancelled).map_err(io::Error::other)?;
        let take = |path| fs::read(path).and_then(|bytes| fs::remove_file(path).map(|()| bytes));
        let sdk = PathBuf::from(OsStr::from_bytes(take(&request.stdout)?.trim_ascii()));
        let stderr = take(&request.stderr)?;
        let why = if exit.timed_out {
            format!("xcrun took longer than {XCRUN_TIMEOUT:?}")
        } else if exit.status != Status::Exited(0) {
            let stderr = String::from_utf8_lossy(&stderr).trim().replace('\n', "; ");
            format!("xcrun failed with code {}: {stderr}", exit.status.code())
        } else if !sdk.is_absolute() || !sdk.is_dir() {
            format!("xcrun answered {sdk:?}, which is no folder")
        } else {
            return Ok(sdk);
        };
        Err(io::Error::other(why))
    }
}

impl Xcode {
    /// Reads the version of the bundle `application`. `None` if it is not an Xcode.
    fn at(application: &Path) -> Option<Self> {
        let developer_dir =
            Some(application.join("Contents/Developer")).filter(|it| it.is_dir())?;
        let plist = fs::read_to_string(application.join("Contents/version.plist")).ok()?;
        let mut parts: Vec<_> =
            plist_string(&plist, "CFBundleShortVersionString")?.split('.').collect();
        parts.resize(parts.len().max(3), "0");
        parts.extend(plist_string(&plist, "ProductBuildVersion"));
        Some(Self { version: parts.join("."), developer_dir })
    }
}

/// The string for `key` in a property list in XML.
fn plist_string<'a>(plist: &'a str, key: &str) -> Option<&'a str> {
    let mut reader = Reader::from_str(plist);
    let mut follows_key = false;
    loop {
        match reader.read_event().ok()? {
            Event::Start(tag) if matches!(tag.name().as_ref(), "key" | "string") => {
                let span = reader.read_to_end(tag.name()).ok()?;
                let text = plist.get(span.start as usize..span.end as usize)?.trim();
                if follows_key {
                    return (tag.name().as_ref() == "string").then_some(text);
                }
                follows_key = tag.name().as_ref() == "key" && text == key;
            }
            Event::Eof => return None,
            _ => {}
        }
    }
}
