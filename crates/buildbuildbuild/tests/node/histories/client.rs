//! A node process of a history, and calls to it. A call may fail, but panics if it returns wrong
//! bytes.

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader},
    path::Path,
    process::{Child, Command, Stdio},
};

use bbb_digest::{Digest, Function};
use bbb_reapi::{
    ToProto as _,
    proto::{
        bytestream::{ReadRequest, WriteRequest, byte_stream_client::ByteStreamClient},
        longrunning::operation,
        reapi::{
            self, ActionResult, action_cache_client::ActionCacheClient,
            content_addressable_storage_client::ContentAddressableStorageClient,
            execution_client::ExecutionClient,
        },
    },
};
use prost::Message as _;
use rustix::process::{Pid, Signal};
use tonic::{
    Result, Status,
    transport::{Channel, Endpoint},
};

/// A running node; killed when dropped.
pub(super) struct NodeProcess {
    child: Child,
    channel: Channel,
}

impl NodeProcess {
    pub(super) fn start(flags: &[String], log: &Path) -> Self {
        let built = env!("CARGO_BIN_EXE_buildbuildbuild");
        let binary = std::env::var_os("BBB_HISTORY_BINARY").unwrap_or_else(|| built.into());
        let mut child = Command::new(binary)
            .args(["--listen=127.0.0.1", "--bind_host=127.0.0.1", "--advertise_host=127.0.0.1"])
            .args(["--autojoin_udp=false", "--worker_slots=1", "--sandbox=none"])
            .args(["--drain_timeout=1s", "--memory=200MB"])
            .args(flags)
            .stdout(Stdio::piped())
            .stderr(File::options().create(true).append(true).open(log).unwrap())
            .spawn()
            .unwrap();
        let address = BufReader::new(child.stdout.take().unwrap()).lines().find_map(|line| {
            Some(line.ok()?.strip_prefix("listens on ")?.split(';').next()?.to_owned())
        });
        let address =
            address.unwrap_or_else(|| panic!("no start: {}", fs::read_to_string(log).unwrap()));
        let channel = Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy();
        Self { child, channel }
    }

    /// Stops the node with SIGTERM. Returns whether it reported a clean stop.
    pub(super) fn stop(mut self) -> bool {
        rustix::process::kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        self.child.wait().unwrap().success()
    }

    pub(super) async fn write(&self, bytes: &[u8]) -> Result<reapi::Digest> {
        let digest = digest(bytes);
        let upload = uuid::Uuid::new_v4();
        let request = WriteRequest {
            resource_name: format!("uploads/{upload}/blobs/{}/{}", digest.hash, digest.size_bytes),
            write_offset: 0,
            finish_write: true,
            data: bytes.to_vec(),
        };
        ByteStreamClient::new(self.channel.clone()).write(futures::stream::iter([request])).await?;
        Ok(digest)
    }

    /// Reads a blob from `offset`. Panics at the first wrong byte, even if the call fails later.
    pub(super) async fn read(&self, bytes: &[u8], offset: usize) -> Result<()> {
        let name = format!("blobs/{}/{}", digest(bytes).hash, bytes.len());
        let request =
            ReadRequest { resource_name: name.clone(), read_offset: offset as i64, read_limit: 0 };
        let mut client = ByteStreamClient::new(self.channel.clone());
        let mut stream = client.read(request).await?.into_inner();
        let mut rest = &bytes[offset..];
        while let Some(message) = stream.message().await? {
            assert!(rest.starts_with(&message.data), "wrong bytes in {name}");
            rest = &rest[message.data.len()..];
        }
        assert!(rest.is_empty(), "{name} ended early");
        Ok(())
    }

    /// Reads a blob with BatchReadBlobs. Panics if it is wrong.
    pub(super) async fn read_batch(&self, bytes: &[u8]) -> Result<()> {
        let request =
            reapi::BatchReadBlobsRequest { digests: vec![digest(bytes)], ..Default::default() };
        let mut client = ContentAddressableStorageClient::new(self.channel.clone());
        let response = client.batch_read_blobs(request).await?.into_inner().responses.remove(0);
        let status = response.status.unwrap_or_default();
        if status.code != 0 {
            return Err(Status::new(status.code.into(), status.message));
        }
        assert!(response.data == bytes, "wrong bytes in {:?}", response.digest);
        Ok(())
    }

    /// NOT_FOUND if FindMissingBlobs lists the blob.
    pub(super) async fn find(&self, bytes: &[u8]) -> Result<()> {
        let request = reapi::FindMissingBlobsRequest {
            blob_digests: vec![digest(bytes)],
            ..Default::default()
        };
        let mut client = ContentAddressableStorageClient::new(self.channel.clone());
        let missing = client.find_missing_blobs(request).await?.into_inner().missing_blob_digests;
        if missing.is_empty() { Ok(()) } else { Err(Status::not_found("listed as missing")) }
    }

    /// Stores a result whose output is `output`, under the digest of that output.
    pub(super) async fn write_result(&self, output: &[u8]) -> Result<()> {
        let file = reapi::OutputFile {
            path: "out".into(),
            digest: Some(digest(output)),
            ..Default::default()
        };
        let request = reapi::UpdateActionResultRequest {
            action_digest: Some(digest(output)),
            action_result: Some(ActionResult { output_files: vec![file], ..Default::default() }),
            ..Default::default()
        };
        ActionCacheClient::new(self.channel.clone()).update_action_result(request).await.map(drop)
    }

    /// Reads the result of [`Self::write_result`]. Panics if it is wrong.
    pub(super) async fn read_result(&self, output: &[u8]) -> Result<()> {
        let request = reapi::GetActionResultRequest {
            action_digest: Some(digest(output)),
            ..Default::default()
        };
        let result =
            ActionCacheClient::new(self.channel.clone()).get_action_result(request).await?;
        assert_eq!(result.get_ref().output_files[0].digest, Some(digest(output)), "wrong result");
        Ok(())
    }

    /// Runs an action that compares its input with the input's digest. Panics if the action read
    /// other bytes.
    pub(super) async fn execute(&self, input: &[u8]) -> Result<()> {
        const WRONG_INPUT: i32 = 77;
        let input = digest(input);
        let script = format!(
            r#"sum=$(/usr/bin/sha256sum in) || exit 1; [ "$sum" = "{}  in" ] || exit {WRONG_INPUT}"#,
            input.hash
        );
        let arguments = vec!["/bin/sh".into(), "-c".into(), script];
        let command = reapi::Command { arguments, ..Default::default() };
        let file = reapi::FileNode { name: "in".into(), digest: Some(input), ..Default::default() };
        let root = reapi::Directory { files: vec![file], ..Default::default() };
        let action = reapi::Action {
            command_digest: Some(self.write(&command.encode_to_vec()).await?),
            input_root_digest: Some(self.write(&root.encode_to_vec()).await?),
            do_not_cache: true,
            ..Default::default()
        };
        let action_digest = Some(self.write(&action.encode_to_vec()).await?);
        let request = reapi::ExecuteRequest { action_digest, ..Default::default() };
        let mut client = ExecutionClient::new(self.channel.clone());
        let mut stream = client.execute(request).await?.into_inner();
        while let Some(operation) = stream.message().await? {
            let Some(operation::Result::Response(any)) = operation.result else { continue };
            let response = reapi::ExecuteResponse::decode(any.value.as_slice()).unwrap();
            let exit_code = response.result.map(|result| result.exit_code);
            assert_ne!(exit_code, Some(WRONG_INPUT), "an action read wrong bytes");
            if exit_code == Some(0) && response.status.unwrap_or_default().code == 0 {
                return Ok(());
            }
        }
        Err(Status::aborted("the action did not succeed"))
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn digest(bytes: &[u8]) -> reapi::Digest {
    Digest::of(Function::Sha256, bytes).to_proto()
}
