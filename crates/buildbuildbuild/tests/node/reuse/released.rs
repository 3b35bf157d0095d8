//! The sample of recorded reads: one action ran, and another was reused. No node is started on it,
//! because a node would ask for a worker with the programs of the machine that wrote it.

use bbb_digest::{Digest, Function, InstanceName};
use bbb_disk::{Disk, DiskSettings};
use bbb_lifecycle::TaskGroup;
use bbb_reads::{CommandKey, ReadSetHistory};
use bbb_reapi::proto::reapi;
use bbb_store::{CasExt as _, Provenance};
use prost::Message as _;

use super::stores_on;
use crate::released_stores::unpack;

const FUNCTION: Function = Function::Sha256;
const ORIGINAL: &str = "0c49d9e60506ec6ce0a453359826dbbc88726d034f6dc8713658de1ed2998d6c";
const REUSED: &str = "aff9d8f1eef33c157b4ba4532b979cd60cc03f9f131f826bb47f2b5902461e1e";

fn parse(digest: Option<reapi::Digest>) -> Digest {
    bbb_reapi::digest(FUNCTION, &digest.unwrap()).unwrap()
}

#[tokio::test]
async fn recorded_reads_of_version_1_open_whole() {
    bbb_testing::needs!(Program("zstd"));
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    unpack("reads-1.tar.zst", &store);
    let tasks = TaskGroup::new("test");
    let disk = Disk::open(DiskSettings::new(store, 1 << 30), &tasks).unwrap();
    let name = InstanceName::default();
    let stores = &stores_on(&disk);
    let [original, reused] = [ORIGINAL, REUSED]
        .map(|hash| parse(Some(reapi::Digest { hash: hash.into(), size_bytes: 143 })));

    let action = stores.cas.get_bytes(reused, 1000).await.unwrap();
    let command = CommandKey::of(&name, FUNCTION, &action);
    let history = ReadSetHistory { stores, command, function: FUNCTION, scope: None };
    let [run] = history.executions().await.unwrap().try_into().unwrap();
    assert_eq!(run.action, original);

    let input_root = parse(reapi::Action::decode(action).unwrap().input_root_digest);
    assert_ne!(input_root, run.input_root);
    let tree = stores.trees.subtree(input_root).await.unwrap();
    let reads = history.reads(&run).await.unwrap().unwrap();
    assert_eq!(reads.fingerprint(&tree, command, &run.tools), run.fingerprint);

    let writer = async |action| {
        Provenance::of(&stores.action_cache.get(action).await.unwrap().unwrap()).unwrap()
    };
    assert_eq!(writer(original).await.read_facts, run.fingerprint);
    let mark = writer(reused).await.reused.unwrap();
    assert_eq!((parse(mark.original), mark.command), (original, command.id()));
}
