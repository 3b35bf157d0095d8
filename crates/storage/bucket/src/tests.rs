//! Tests of the bucket tier, and the helpers that the modules in `tests/` share.

mod clouds;
mod cluster_key;
mod folders;
mod packs;
mod proxy;
mod servers;
mod shared_settings;
mod startup;

use std::{sync::Arc, time::Duration};

use bbb_bucket_client::{AwsEnvironment, connect, retry::Failure, store::BucketClient};
use bbb_digest::{Digest, Function, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_store::{Cas, Error, ReadOptions, Result, Source, conformance};
use bytes::Bytes;
use object_store::{ObjectStoreExt as _, memory::InMemory, path::Path};

use super::*;

/// An environment with only these variables.
fn environment(variables: &[(&str, &str)]) -> AwsEnvironment {
    let variables = variables.iter().map(|&(name, value)| (name.to_owned(), value.to_owned()));
    AwsEnvironment::new(variables)
}

fn instance(name: &str) -> InstanceName {
    name.parse().unwrap()
}

fn settings() -> BucketSettings {
    BucketSettings::new("s3://builds/prefix".parse().unwrap())
}

/// A blob that no other test has.
fn blob(len: usize) -> (Digest, Bytes) {
    let bytes = Bytes::from(conformance::data(len));
    (Digest::of(Function::Sha256, &bytes), bytes)
}

/// A blob that compresses to about a third.
fn text(len: usize) -> (Digest, Bytes) {
    let mut bytes = Vec::with_capacity(len + 96);
    for noise in conformance::data(len.div_ceil(3)).chunks(32) {
        bytes.extend_from_slice(noise);
        bytes.extend_from_slice(&[b' '; 64]);
    }
    bytes.truncate(len);
    let bytes = Bytes::from(bytes);
    (Digest::of(Function::Sha256, &bytes), bytes)
}

async fn put(cas: &Arc<dyn Cas>, digest: Digest, bytes: &Bytes) {
    cas.put(digest, Source::from(bytes.clone())).await.unwrap();
}

async fn conforms(bucket: Arc<Bucket>) {
    cluster_key::agrees(&bucket).await;
    conformance::cas(bucket.cas(&instance("one"))).await;
    conformance::action_cache(bucket.action_cache(&instance("one"))).await;
    let [one, other] = ["records", "records/b"].map(|name| bucket.records(&instance(name)));
    conformance::records(&*one, &*other).await;
    let stores_of = |name| (bucket.cas(&instance(name)), bucket.action_cache(&instance(name)));
    conformance::isolation(stores_of("one"), stores_of("other")).await;
    conformance::isolation(stores_of(""), stores_of("one")).await;
}

#[tokio::test]
async fn conforms_in_memory() {
    for compress in [false, true].into_iter().take(bbb_testing::short_or_long(1, 2)) {
        let objects = ObjectClients::basic(Arc::new(InMemory::new()));
        let settings = BucketSettings { compress, ..settings() };
        conforms(Bucket::open_over(objects, settings, &TaskGroup::new("test")).await.unwrap())
            .await;
    }
}

#[tokio::test]
async fn conforms_in_a_folder() {
    let folder = tempfile::tempdir().unwrap();
    let location = BucketLocation::Folder(folder.path().join("bucket"));
    let group = TaskGroup::new("test");
    let bucket = Bucket::open(BucketSettings::new(location), &group).await.unwrap();
    conforms(bucket).await;
}
