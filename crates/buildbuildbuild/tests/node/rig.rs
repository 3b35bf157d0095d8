//! The tool of all tests in this folder: starts a node process on loopback, runs actions on it and
//! fetches its pages.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs,
    io::{BufRead as _, BufReader},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use bbb_digest::{Digest, Function};
use bbb_reapi::{
    ToProto as _,
    proto::{
        bytestream::{WriteRequest, byte_stream_client::ByteStreamClient},
        longrunning::operation,
        reapi::{
            self, BatchUpdateBlobsRequest, Directory, DirectoryNode, ExecuteRequest,
            ExecuteResponse, FileNode, batch_update_blobs_request::Request,
            content_addressable_storage_client::ContentAddressableStorageClient,
            execution_client::ExecutionClient,
        },
    },
};
use prost::Message;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tonic::transport::{Channel, Endpoint};

/// The user that a node runs as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum User {
    /// The user running the tests.
    Same,
    /// The user `nobody`. Requires root.
    Nobody,
}

/// A running node, killed on drop.
pub(crate) struct Node {
    child: Child,
    /// The lines that the node prints to stdout at its start, up to `listens on`.
    pub(crate) summary: Vec<String>,
    /// The token that the rig's requests carry.
    pub(crate) token: Option<String>,
    channel: Channel,
    folder: tempfile::TempDir,
}

/// The result of an action.
#[derive(Debug)]
pub(crate) struct ActionOutcome {
    /// The command's exit code.
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
    /// `ExecuteResponse.message`.
    pub(crate) message: String,
    pub(crate) is_cached: bool,
}

/// Adds an input with which an action looks like a compiler, if `is_compiler`.
pub(crate) fn with_compiler(mut tree: Files, is_compiler: bool) -> Files {
    tree.extend(
        is_compiler.then(|| ("cc".into(), (b"#!/bin/sh\nexec /bin/sh \"$@\"".into(), true))),
    );
    tree
}

/// An action whose script begins with this looks like a test.
pub(crate) const TEST: &str = ": test;";

/// The files of an input tree: what each path holds, and whether it may be executed.
/// The path `NAME/` is an empty directory, and `NAME -> TARGET` a symlink.
pub(crate) type Files = BTreeMap<String, (Vec<u8>, bool)>;

pub(crate) fn files<const N: usize>(files: [(&str, &str); N]) -> Files {
    files.map(|(path, content)| (path.to_owned(), (content.as_bytes().to_vec(), false))).into()
}

/// Where the machine refuses namespaces, this keeps the finding `no sandbox` out of other tests.
fn sandbox_variable() -> Option<(&'static str, &'static str)> {
    bbb_testing::Need::Namespaces.obstacle().map(|_| ("BBB_SANDBOX", "none"))
}

impl Node {
    /// Starts a node with one worker slot, on a free port and an empty store.
    pub(crate) async fn start(flags: &[&str]) -> Self {
        Self::start_as(User::Same, flags).await
    }

    /// Starts a member of the cluster on the folder `bucket`.
    pub(crate) async fn start_member(bucket: &Path, flags: &[&str]) -> Self {
        let bucket = format!("--bucket=file://{}", bucket.display());
        let common =
            [&bucket, "--bind_host=127.0.0.1", "--advertise_host=127.0.0.1", "--bind_port=0"];
        Self::start(&[&common, flags].concat()).await
    }

    pub(crate) async fn start_as(user: User, flags: &[&str]) -> Self {
        let binary = env!("CARGO_BIN_EXE_buildbuildbuild").to_owned();
        let prefix: &[&str] = match user {
            User::Same => &[],
            User::Nobody => {
                &["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "--inh-caps=-all"]
            }
        };
        let line: Vec<_> = prefix.iter().map(|word| (*word).to_owned()).chain([binary]).collect();
        Self::start_by(&line, tempfile::tempdir().unwrap(), flags).await
    }

    /// Runs the command `line` with node flags appended. The store is `store` in `folder`.
    pub(crate) async fn start_by<S: AsRef<OsStr>>(
        line: &[S],
        folder: tempfile::TempDir,
        flags: &[&str],
    ) -> Self {
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o777)).unwrap();
        let log = fs::File::create(folder.path().join("log")).unwrap();
        let names_slots = flags.iter().any(|flag| flag.starts_with("--worker_slots="));
        let mut child = Command::new(&line[0])
            .args(&line[1..])
            .envs(sandbox_variable())
            .args(["--listen=127.0.0.1", "--port=0", "--autojoin_udp=false"])
            .args((!names_slots).then_some("--worker_slots=1"))
            .arg(format!("--cache_dir={}", folder.path().join("store").display()))
            .args(flags)
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .unwrap();
        let mut summary = Vec::new();
        for line in BufReader::new(child.stdout.take().unwrap()).lines() {
            summary.push(line.unwrap());
            if summary.last().unwrap().starts_with("listens on") {
                break;
            }
        }
        let log = fs::read_to_string(folder.path().join("log")).unwrap();
        let address = summary.last().and_then(|line| line.strip_prefix("listens on "));
        let address = address.unwrap_or_else(|| panic!("{summary:?}: {log}"));
        let address = address.split(';').next().unwrap();
        let channel = Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy();
        Self { child, summary, token: None, channel, folder }
    }

    /// Stops the node gracefully and waits for its exit.
    pub(crate) fn terminate(&mut self) {
        self.begin_drain();
        assert!(self.child.wait().unwrap().success(), "{}", self.log());
    }

    pub(crate) fn begin_drain(&self) {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    }

    /// Kills the node and starts another on the same store.
    pub(crate) async fn restart(mut self, flags: &[&str]) -> Self {
        let folder = std::mem::replace(&mut self.folder, tempfile::tempdir().unwrap());
        drop(self);
        Self::start_by(&[env!("CARGO_BIN_EXE_buildbuildbuild")], folder, flags).await
    }

    /// `HOST:PORT` for clients.
    pub(crate) fn address(&self) -> &str {
        self.line("listens on").split([' ', ';']).nth(2).unwrap()
    }

    pub(crate) fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// `message` with the token.
    pub(crate) fn signed<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("x-build-key", token.parse().unwrap());
        }
        request
    }

    /// The status code and the body of a page.
    pub(crate) async fn get(&self, path: &str) -> (u16, String) {
        self.request("GET", path).await
    }

    /// The same for any method, without a body.
    pub(crate) async fn request(&self, method: &str, path: &str) -> (u16, String) {
        self.send(method, path, "").await
    }

    /// The same with a body.
    pub(crate) async fn send(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(self.address()).await.unwrap();
        let token = self
            .token
            .as_ref()
            .map(|token| format!("x-build-key: {token}\r\n"))
            .unwrap_or_default();
        let head = format!(
            "{method} {path} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {}\r\n{token}\r\n{body}",
            body.len()
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
    }

    /// Polls a page until it contains `text`, and returns it.
    pub(crate) async fn await_text(&self, path: &str, text: &str) -> String {
        let began = Instant::now();
        let deadline = began + Duration::from_secs(90);
        loop {
            let (_, page) = self.get(path).await;
            if page.contains(text) {
                return page;
            }
            assert!(Instant::now() < deadline, "{text:?} is not in {path}: {page}\n{}", self.log());
            tokio::time::sleep(Duration::from_millis(50) + began.elapsed() / 20).await;
        }
    }

    /// The flag with which another node joins this one.
    pub(crate) fn join_flag(&self) -> String {
        let mut words = self.line("part of the cluster").split(' ');
        format!("--join={}", words.find(|word| word.starts_with("127.0.0.1:")).unwrap())
    }

    /// The id of the node's process.
    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Where the folders of actions are.
    pub(crate) fn actions(&self) -> PathBuf {
        self.folder.path().join("store/actions")
    }

    /// The largest resident size so far.
    pub(crate) fn peak_memory_bytes(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let kib = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1);
        kib.unwrap().parse::<u64>().unwrap() << 10
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap()
    }

    /// The only line of the startup summary that starts with `prefix`.
    pub(crate) fn line(&self, prefix: &str) -> &str {
        let lines: Vec<_> = self.summary.iter().filter(|line| line.starts_with(prefix)).collect();
        assert_eq!(lines.len(), 1, "{prefix:?}: {:?}", self.summary);
        lines[0]
    }

    /// Runs a shell script over some inputs.
    pub(crate) async fn run(&self, files: &Files, script: &str) -> ActionOutcome {
        let action = reapi::Action { do_not_cache: true, ..Default::default() };
        self.execute(self.upload(files, script, action).await).await
    }

    /// Uploads `action` with a shell script as its command and `files` as its inputs. Its output is
    /// `rig.out`, if the script names that.
    pub(crate) async fn upload(
        &self,
        files: &Files,
        script: &str,
        action: reapi::Action,
    ) -> ExecuteRequest {
        let mut blobs = Vec::new();
        let shell = if files.contains_key("cc") { "./cc" } else { "/bin/sh" };
        let report = script.starts_with(TEST).then_some(("XML_OUTPUT_FILE", "rig.out"));
        let variable = |(name, value): (&str, &str)| reapi::command::EnvironmentVariable {
            name: name.into(),
            value: value.into(),
        };
        let command = reapi::Command {
            arguments: [shell, "-c", script].map(str::to_owned).to_vec(),
            environment_variables: [("PATH", "/usr/bin:/bin")]
                .into_iter()
                .chain(report)
                .map(variable)
                .collect(),
            output_paths: script
                .contains("rig.out")
                .then(|| "rig.out".to_owned())
                .into_iter()
                .collect(),
            ..reapi::Command::default()
        };
        let action = reapi::Action {
            command_digest: Some(blob(&mut blobs, command.encode_to_vec())),
            input_root_digest: Some(directory(&mut blobs, files, "")),
            ..action
        };
        let action = blob(&mut blobs, action.encode_to_vec());
        for (digest, data) in blobs.extract_if(.., |(_, data)| data.len() > 4 << 20) {
            let writes = data.chunks(1 << 20).zip(0..).map(|(piece, index)| WriteRequest {
                resource_name: format!("uploads/rig/blobs/{digest}"),
                write_offset: index << 20,
                finish_write: (index << 20) as usize + piece.len() == data.len(),
                data: piece.to_vec(),
            });
            let request = self.signed(futures::stream::iter(writes.collect::<Vec<_>>()));
            ByteStreamClient::new(self.channel.clone()).write(request).await.unwrap();
        }
        let requests = blobs.into_iter();
        let requests = requests.map(|(digest, data)| Request {
            digest: Some(digest.to_proto()),
            data,
            ..Request::default()
        });
        let request =
            BatchUpdateBlobsRequest { requests: requests.collect(), ..Default::default() };
        let mut cas = ContentAddressableStorageClient::new(self.channel.clone());
        let response = cas.batch_update_blobs(self.signed(request)).await.unwrap().into_inner();
        assert!(response.responses.iter().all(|one| one.status.as_ref().unwrap().code == 0));
        ExecuteRequest { action_digest: Some(action), ..Default::default() }
    }

    /// Executes an action and waits for its response.
    pub(crate) async fn response(&self, request: ExecuteRequest) -> tonic::Result<ExecuteResponse> {
        let mut client = ExecutionClient::new(self.channel.clone());
        let mut stream = client.execute(self.signed(request)).await?.into_inner();
        let response = loop {
            let operation = stream.message().await.unwrap().unwrap();
            match operation.result {
                Some(operation::Result::Response(any)) => {
                    break ExecuteResponse::decode(any.value.as_slice()).unwrap();
                }
                Some(operation::Result::Error(status)) => panic!("{status:?}"),
                None => {}
            }
        };
        // A client that hangs up before the trailers has cancelled the call.
        assert_eq!(stream.message().await.unwrap(), None);
        Ok(response)
    }

    /// Executes an action that must come to a result.
    pub(crate) async fn execute(&self, request: ExecuteRequest) -> ActionOutcome {
        let response = self.response(request).await.unwrap();
        let status = response.status.unwrap_or_default();
        assert_eq!(status.code, 0, "{}", status.message);
        let result = response.result.unwrap();
        let streams =
            [(result.stdout_raw, result.stdout_digest), (result.stderr_raw, result.stderr_digest)];
        let mut texts = Vec::new();
        for (raw, digest) in streams {
            texts.push(self.text(raw, digest).await);
        }
        let [stdout, stderr] = texts.try_into().unwrap();
        ActionOutcome {
            code: result.exit_code,
            stdout,
            stderr,
            message: response.message,
            is_cached: response.cached_result,
        }
    }

    async fn text(&self, raw: Vec<u8>, digest: Option<reapi::Digest>) -> String {
        let is_inline =
            !raw.is_empty() || digest.as_ref().is_none_or(|digest| digest.size_bytes == 0);
        let bytes = if is_inline {
            raw
        } else {
            let request = reapi::BatchReadBlobsRequest {
                digests: digest.into_iter().collect(),
                ..Default::default()
            };
            let mut cas = ContentAddressableStorageClient::new(self.channel.clone());
            let response = cas.batch_read_blobs(self.signed(request)).await.unwrap().into_inner();
            response.responses.into_iter().next().unwrap().data
        };
        String::from_utf8(bytes).unwrap()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking()
            && let Ok(log) = fs::read_to_string(self.folder.path().join("log"))
        {
            let lines: Vec<_> = log.lines().collect();
            eprintln!(
                "The node's log ends:\n{}",
                lines[lines.len().saturating_sub(50)..].join("\n")
            );
        }
    }
}

type BlobList = Vec<(Digest, Vec<u8>)>;

/// Adds `content` to the `blobs` that are to be uploaded, and returns its digest.
pub(crate) fn blob(blobs: &mut BlobList, content: Vec<u8>) -> reapi::Digest {
    let digest = Digest::of(Function::Sha256, &content);
    blobs.push((digest, content));
    digest.to_proto()
}

/// Adds the directory `path` of `files` and all below it to `blobs`, and returns its digest. `path`
/// is empty for the root, and otherwise ends with a slash.
pub(crate) fn directory(blobs: &mut BlobList, files: &Files, path: &str) -> reapi::Digest {
    let mut message = Directory::default();
    let inside = || files.iter().filter_map(|(at, file)| Some((at.strip_prefix(path)?, file)));
    for (name, (content, is_executable)) in
        inside().filter(|(name, _)| !name.is_empty() && !name.contains('/'))
    {
        if let Some((name, target)) = name.split_once(" -> ") {
            let (name, target) = (name.into(), target.into());
            message.symlinks.push(reapi::SymlinkNode { name, target, node_properties: None });
            continue;
        }
        message.files.push(FileNode {
            name: name.to_owned(),
            digest: Some(blob(blobs, content.clone())),
            is_executable: *is_executable,
            ..FileNode::default()
        });
    }
    let below: std::collections::BTreeSet<_> =
        inside().filter_map(|(name, _)| Some(name.split_once('/')?.0)).collect();
    for name in below {
        let digest = Some(directory(blobs, files, &format!("{path}{name}/")));
        message.directories.push(DirectoryNode { name: name.to_owned(), digest });
    }
    blob(blobs, message.encode_to_vec())
}

/// Waits for a condition, for at most ten seconds.
pub(crate) async fn until(mut is_met: impl FnMut() -> bool) -> bool {
    for _ in 0..1000 {
        if is_met() {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    false
}

/// A minimal root file system with `/bin/sh` and its libraries.
pub(crate) fn root_with_shell() -> Files {
    let ldd_output = Command::new("ldd").arg("/bin/sh").output().unwrap().stdout;
    let ldd_output = String::from_utf8(ldd_output).unwrap();
    let libraries = ldd_output.split_whitespace().filter(|word| word.starts_with('/'));
    let paths = libraries.chain(["/bin/sh"]);
    paths
        .map(|path| {
            let content = fs::read(Path::new(path)).unwrap();
            (path.trim_start_matches('/').to_owned(), (content, true))
        })
        .collect()
}
