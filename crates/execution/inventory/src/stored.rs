//! The inventory as one object. The messages here are a stored format, and their sets of ids are
//! Roaring bitmaps in the portable encoding.

use std::{collections::BTreeMap, io};

use object_store::{ObjectStore, ObjectStoreExt as _};
use prost::Message as _;

use crate::{
    inventory::{Inventory, ToolIds, Toolset, Worker},
    messages::Tool,
};

pub(crate) const OBJECT: &str = "inventory.pb";

/// An inventory, and when it was stored.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Saved {
    /// A random number; 0 if nothing is stored.
    pub(crate) revision: u64,
    /// In Unix milliseconds.
    pub(crate) saved_ms: u64,
    pub(crate) inventory: Inventory,
}

#[derive(prost::Message)]
struct StoredInventory {
    #[prost(fixed64, tag = "1")]
    revision: u64,
    #[prost(uint64, tag = "2")]
    saved_ms: u64,
    #[prost(uint64, tag = "3")]
    clock_ms: u64,
    #[prost(btree_map = "uint32, message", tag = "4")]
    tools: BTreeMap<u32, Tool>,
    #[prost(message, repeated, tag = "5")]
    toolsets: Vec<StoredToolset>,
    #[prost(message, repeated, tag = "6")]
    workers: Vec<StoredWorker>,
    #[prost(bool, tag = "7")]
    has_forgotten: bool,
}

#[derive(prost::Message)]
struct StoredToolset {
    #[prost(fixed64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    worker: String,
    #[prost(string, repeated, tag = "3")]
    pools: Vec<String>,
    #[prost(bytes = "vec", tag = "4")]
    tools: Vec<u8>,
}

#[derive(prost::Message)]
struct StoredWorker {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, repeated, tag = "2")]
    pools: Vec<String>,
    #[prost(bytes = "vec", tag = "3")]
    present: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    differing: Vec<u8>,
    #[prost(uint64, optional, tag = "5")]
    seen_ms: Option<u64>,
    #[prost(uint64, tag = "6")]
    updated_ms: u64,
}

impl Saved {
    /// Reads the object. A missing or damaged one is an empty inventory, so the results of its
    /// toolsets become misses once the next one is stored.
    pub(crate) async fn read(store: &dyn ObjectStore) -> io::Result<Self> {
        let bytes = match async { store.get(&OBJECT.into()).await?.bytes().await }.await {
            Err(object_store::Error::NotFound { .. }) => return Ok(Self::default()),
            read => read?,
        };
        let decoded = bbb_sync::spawn_blocking(move || Self::decode(&bytes)).await?;
        Ok(decoded.unwrap_or_else(|error| {
            tracing::warn!(
                id = "inventory_damaged", %error,
                "The inventory of the workers' tools is damaged; it is begun again, and earlier results become cache misses"
            );
            Self::default()
        }))
    }

    pub(crate) async fn write(self, store: &dyn ObjectStore) -> io::Result<()> {
        let bytes = bbb_sync::spawn_blocking(move || self.encode()).await??;
        store.put(&OBJECT.into(), bytes.into()).await?;
        Ok(())
    }

    pub(crate) fn decode(bytes: &[u8]) -> io::Result<Self> {
        let StoredInventory {
            revision,
            saved_ms,
            clock_ms,
            tools,
            has_forgotten,
            toolsets,
            workers,
        } = StoredInventory::decode(bytes)?;
        let mut inventory = Inventory { clock_ms, tools, has_forgotten, ..Inventory::default() };
        for StoredToolset { id, worker, pools, tools } in toolsets {
            let tools = ToolIds::deserialize_from(&*tools)?;
            inventory.toolsets.push(Toolset { id, worker, pools, tools });
        }
        for StoredWorker { name, pools, present, differing, seen_ms, updated_ms } in workers {
            let present = ToolIds::deserialize_from(&*present)?;
            let differing = ToolIds::deserialize_from(&*differing)?;
            inventory
                .workers
                .insert(name, Worker { pools, present, differing, seen_ms, updated_ms });
        }
        Ok(Self { revision, saved_ms, inventory })
    }

    pub(crate) fn encode(self) -> io::Result<Vec<u8>> {
        let Self { revision, saved_ms, inventory } = self;
        let Inventory { clock_ms, tools, has_forgotten, toolsets, workers } = inventory;
        let mut stored = StoredInventory {
            revision,
            saved_ms,
            clock_ms,
            tools,
            has_forgotten,
            ..StoredInventory::default()
        };
        for Toolset { id, worker, pools, tools } in toolsets {
            stored.toolsets.push(StoredToolset { id, worker, pools, tools: encode_ids(tools)? });
        }
        for (name, Worker { pools, present, differing, seen_ms, updated_ms }) in workers {
            let present = encode_ids(present)?;
            let differing = encode_ids(differing)?;
            stored.workers.push(StoredWorker {
                name,
                pools,
                present,
                differing,
                seen_ms,
                updated_ms,
            });
        }
        Ok(stored.encode_to_vec())
    }
}

fn encode_ids(mut ids: ToolIds) -> io::Result<Vec<u8>> {
    ids.optimize();
    let mut bytes = Vec::new();
    ids.serialize_into(&mut bytes)?;
    Ok(bytes)
}
