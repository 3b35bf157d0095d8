//! The table of `docs/concepts/durability.md` as a model: which acknowledged writes must still be
//! there.

/// A blob, or the result that names it, by the blob's number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Item {
    Blob(usize),
    Result(usize),
}

/// Where an item was when its write was acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Location {
    Bucket,
    /// The device of a node.
    Device(usize),
    /// The page cache of a node.
    PageCache(usize),
}

#[derive(Debug, Default)]
pub(super) struct Promises(Vec<Promise>);

#[derive(Debug)]
struct Promise {
    item: Item,
    location: Location,
    age_minutes: u64,
}

impl Promises {
    pub(super) fn acknowledge(&mut self, item: Item, location: Location) {
        self.0.push(Promise { item, location, age_minutes: 0 });
    }

    /// Whether `node` must not answer NOT_FOUND for the item.
    pub(super) fn must_serve(&self, node: usize, item: Item) -> bool {
        let reachable = [Location::Bucket, Location::Device(node), Location::PageCache(node)];
        let is_promised =
            self.0.iter().any(|one| one.item == item && reachable.contains(&one.location));
        match item {
            Item::Blob(_) => is_promised,
            Item::Result(blob) => is_promised && self.must_serve(node, Item::Blob(blob)),
        }
    }

    pub(super) fn stopped_cleanly(&mut self, node: usize) {
        for promise in self.0.iter_mut().filter(|one| one.location == Location::PageCache(node)) {
            promise.location = Location::Device(node);
        }
    }

    pub(super) fn lose_page_cache(&mut self, node: usize) {
        self.0.retain(|one| one.location != Location::PageCache(node));
    }

    /// Returns whether that ended any promise.
    pub(super) fn lose_disk(&mut self, node: usize) -> bool {
        let before = self.0.len();
        self.lose_page_cache(node);
        self.0.retain(|one| one.location != Location::Device(node));
        self.0.len() < before
    }

    /// Lets `minutes` pass, and ends the promises that have reached the age `promised_minutes`.
    pub(super) fn age(&mut self, minutes: u64, promised_minutes: u64) {
        self.0.iter_mut().for_each(|one| one.age_minutes += minutes);
        self.0.retain(|one| one.age_minutes < promised_minutes);
    }
}
