//! Runs real commands, with a scripted `xcrun` and folders that look like Xcode.

use std::{path::PathBuf, time::Duration};

use bbb_sandbox_api::{ExecRoot, Status};
use bbb_sync::with_causes;
use bbb_testing::until;
use rustix::process::{Pid, test_kill_process};

use super::*;

/// Logs each call, and knows the SDKs that exist as folders.
const XCRUN: &str = r#"#!/bin/sh
echo "$*" >>"$0.log"
sdk=${DEVELOPER_DIR:-${0%/*}/selected}/$2.sdk
[ "$1 $3" = '--sdk --show-sdk-path' ] && [ -d "$sdk" ] && echo "$sdk" && exit
echo "SDK $2 cannot be located" >&2
exit 1
"#;

/// Starts a process that ignores SIGTERM, and prints its id.
const CHILD: &str = "trap '' TERM; sleep 1000 & echo $!";

struct Rig {
    folder: tempfile::TempDir,
    sandbox: ProcessSandbox,
}

impl Rig {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let xcodes = Xcodes::new(folder.path().join("apps"), folder.path().join("xcrun"));
        let rig = Self { folder, sandbox: ProcessSandbox::new(xcodes) };
        for name in ["root", "tmp", "selected/macosx.sdk"] {
            fs::create_dir_all(rig.path(name)).unwrap();
        }
        rig.write("xcrun", XCRUN, 0o755);
        rig
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn write(&self, name: &str, content: &str, mode: u32) {
        // A process that another test starts meanwhile would keep the file from being executed.
        let _lock = start::spawn_lock();
        fs::write(self.path(name), content).unwrap();
        fs::set_permissions(self.path(name), Permissions::from_mode(mode)).unwrap();
    }

    /// Returns the developer folder.
    fn install(&self, name: &str, version: &str, build: &str) -> String {
        let developer = self.path(&format!("apps/{name}.app/Contents/Developer"));
        fs::create_dir_all(developer.join("iphoneos.sdk")).unwrap();
        let plist = format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<!DOCTYPE plist PUBLIC \"-//Apple//DTD PLIST 1.0//EN\" \"x\">\n\
             <plist version=\"1.0\">\n<dict>\n\t<key>BuildVersion</key>\n\t<string>2</string>\n\
             \t<key>CFBundleShortVersionString</key>\n\t<string>{version}</string>\n\
             \t<key>ProductBuildVersion</key>\n\t<string>{build}</string>\n</dict>\n</plist>\n"
        );
        self.write(&format!("apps/{name}.app/Contents/version.plist"), &plist, 0o644);
        developer.display().to_string()
    }

    fn request(&self, arguments: &[&str]) -> Request {
        self.write("out", "", 0o644);
        self.write("err", "", 0o644);
        let arguments = arguments.iter().map(Into::into).collect();
        let root = ExecRoot::Plain(self.path("root"));
        Request::new(arguments, root, self.path("tmp"), self.path("out"), self.path("err"))
    }

    fn script(&self, script: &str) -> Request {
        self.request(&["sh", "-c", script])
    }

    /// The two derived variables and the content of `TMPDIR`, as a command with `variables` sees
    /// them.
    async fn derive(&self, variables: &[(&str, &str)]) -> Result<String, String> {
        let mut request = self.script(r#"printf %s "$DEVELOPER_DIR|$SDKROOT"; ls -A "$TMPDIR""#);
        request.environment =
            variables.iter().map(|(name, value)| (name.into(), value.into())).collect();
        self.sandbox.run(request).await.map_err(|error| with_causes(&error))?;
        Ok(self.read("out"))
    }

    /// Whether the process that [`CHILD`] has started exists.
    fn has_child(&self) -> bool {
        test_kill_process(Pid::from_raw(self.read("out").trim().parse().unwrap()).unwrap()).is_ok()
    }
}

#[tokio::test]
async fn the_end_of_the_command_kills_its_group() {
    let rig = Rig::new();
    let exit = rig.sandbox.run(rig.script(&format!("{CHILD}; exit 3"))).await.unwrap();
    assert_eq!((exit.status, exit.timed_out), (Status::Exited(3), false));
    assert!(!rig.has_child());
}

#[tokio::test]
async fn a_timeout_sends_sigterm_and_then_kills_the_group() {
    let rig = Rig::new();
    let script = format!("{CHILD}; trap 'echo term >&2' TERM; echo ready >&2; wait; wait");
    // On a busy machine, the command may not get far enough within the shorter times.
    for time in [200, 3_000, 20_000].map(Duration::from_millis) {
        let request = Request { timeout: Some(time), grace: time, ..rig.script(&script) };
        let exit = rig.sandbox.run(request).await.unwrap();
        if rig.read("err") == "ready\nterm\n" {
            assert_eq!((exit.status, exit.timed_out), (Status::Signaled(9), true));
            assert!(!rig.has_child());
            return;
        }
    }
    panic!("stderr is {:?}", rig.read("err"));
}

#[tokio::test]
async fn a_cancellation_kills_the_group_before_the_guard_is_dropped() {
    let rig = Rig::new();
    let (guard, dropped) = oneshot::channel::<()>();
    let request = Request { guard: Some(Arc::new(guard)), ..rig.script(&format!("{CHILD}; wait")) };
    tokio::select! {
        ended = rig.sandbox.run(request) => panic!("{ended:?}"),
        () = until(|| rig.read("out").ends_with('\n')) => assert!(rig.has_child()),
    }
    dropped.await.unwrap_err();
    assert!(!rig.has_child());
}

#[test]
fn the_watchdog_kills_the_group_when_the_workers_descriptors_are_closed() {
    use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
    let lock = start::spawn_lock();
    let mut leader =
        std::process::Command::new("sleep").arg("60").process_group(0).spawn().unwrap();
    drop(lock);
    // `wait` closes its stdin.
    start::watchdog(Pid::from_child(&leader)).unwrap().wait().unwrap();
    assert_eq!(leader.wait().unwrap().signal(), Some(9));
}

#[tokio::test]
async fn a_command_gets_its_own_variables_a_path_and_a_private_tmpdir() {
    let rig = Rig::new();
    let mut request = rig.request(&["env"]);
    request.environment = vec![("A".into(), "1".into()), ("TMPDIR".into(), "/tmp".into())];
    rig.sandbox.run(request).await.unwrap();
    let tmp = rig.path("tmp");
    assert_eq!(
        rig.read("out"),
        format!("A=1\nPATH={DEFAULT_SEARCH_PATH}\nTMPDIR={}\n", tmp.display())
    );
    assert_eq!(tmp.metadata().unwrap().permissions().mode() & 0o777, 0o700);
}

#[tokio::test]
async fn programs_are_found_and_refused_as_in_a_shell() {
    let rig = Rig::new();
    rig.write("root/script", "#!/bin/sh\necho $0", 0o755);
    rig.write("root/bare", "echo $0", 0o755);
    rig.write("root/data", "echo $0", 0o644);
    rig.write("root/foreign", "\0\0\0", 0o755);
    for (program, code, stdout) in [
        ("./script", 0, "./script\n"),
        ("./bare", 0, "./bare\n"),
        ("./data", 126, ""),
        ("./foreign", 126, ""),
        ("./absent", 127, ""),
        ("bare", 127, ""),
    ] {
        let exit = rig.sandbox.run(rig.request(&[program])).await.unwrap();
        assert_eq!((exit.status.code(), rig.read("out").as_str()), (code, stdout), "{program}");
        assert_eq!(rig.read("err").contains(&format!("cannot run {program}")), code != 0);
    }
}

#[tokio::test]
async fn too_much_output_kills_the_command() {
    let rig = Rig::new();
    let mut request = rig.request(&["yes"]);
    request.limits.stream_bytes = Some(100_000);
    let status = rig.sandbox.run(request).await.unwrap().status;
    assert_eq!(status, Status::Signaled(rustix::process::Signal::XFSZ.as_raw()));
    assert_eq!(rig.read("out").len(), 100_000);
}

#[tokio::test]
async fn a_version_selects_the_newest_xcode_that_it_names() {
    let rig = Rig::new();
    let old = rig.install("Xcode", "15.4", "15F31d");
    let new = rig.install("Xcode 15.10", "15.10.1", "15Z1");
    rig.install("Xcode-beta", "16", "16A5171c");
    fs::create_dir_all(rig.path("apps/Other.app/Contents")).unwrap();
    for (version, dir) in [("15.4.0.15F31d", &old), ("15.4.0", &old), ("15", &new), (&old, &old)] {
        let variables = [("XCODE_VERSION_OVERRIDE", version), ("APPLE_SDK_PLATFORM", "iPhoneOS")];
        assert_eq!(rig.derive(&variables).await, Ok(format!("{dir}|{dir}/iphoneos.sdk")));
    }
    assert_eq!(rig.read("xcrun.log").lines().count(), 2, "one call for each Xcode");
    for version in ["15.4.0.15F31", "15.1", "1", "/absent"] {
        let error = rig.derive(&[("XCODE_VERSION_OVERRIDE", version)]).await.unwrap_err();
        let expected = format!(
            "cannot find Xcode {version} (XCODE_VERSION_OVERRIDE): this worker has 15.4.0.15F31d, 15.10.1.15Z1, 16.0.0.16A5171c in "
        );
        assert!(error.starts_with(&expected), "{error}");
    }
}

#[tokio::test]
async fn an_xcode_that_is_updated_in_place_loses_its_old_version() {
    let rig = Rig::new();
    let derive = async |version| {
        rig.derive(&[("XCODE_VERSION_OVERRIDE", version), ("APPLE_SDK_PLATFORM", "iPhoneOS")]).await
    };
    rig.install("Xcode", "15.4", "15F31d");
    derive("15.4").await.unwrap();
    rig.install("Xcode", "16.0", "16A242d");
    derive("15.4").await.unwrap_err();
    derive("16.0").await.unwrap();
    assert_eq!(rig.read("xcrun.log").lines().count(), 2);
}

#[tokio::test]
async fn only_missing_variables_are_derived() {
    let rig = Rig::new();
    let dir = rig.install("Xcode", "15.4", "15F31d");
    assert_eq!(rig.derive(&[]).await.unwrap(), "|");
    assert_eq!(rig.derive(&[("XCODE_VERSION_OVERRIDE", "15")]).await.unwrap(), format!("{dir}|"));
    assert_eq!(
        rig.derive(&[("APPLE_SDK_PLATFORM", "x"), ("SDKROOT", "own")]).await.unwrap(),
        "|own"
    );
    assert!(!rig.path("xcrun.log").exists());
    let own = [
        ("DEVELOPER_DIR", &*dir),
        ("XCODE_VERSION_OVERRIDE", "1"),
        ("APPLE_SDK_PLATFORM", "iPhoneOS"),
    ];
    assert_eq!(rig.derive(&own).await.unwrap(), format!("{dir}|{dir}/iphoneos.sdk"));
    let selected = format!("|{}", rig.path("selected/macosx.sdk").display());
    assert_eq!(rig.derive(&[("APPLE_SDK_PLATFORM", "MacOSX")]).await.unwrap(), selected);
    assert_eq!(
        rig.derive(&[("APPLE_SDK_PLATFORM", "XROS")]).await.unwrap_err(),
        "cannot find the SDK XROS (APPLE_SDK_PLATFORM): xcrun failed with code 1: SDK xros cannot be located"
    );
}
