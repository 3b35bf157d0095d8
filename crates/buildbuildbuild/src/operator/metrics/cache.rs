//! The cache's part of `/metrics`: hits and misses by tier, disk usage, bucket traffic and the
//! write-back queue.

use bbb_disk::DiskStats;
use bbb_metrics::Scrape;
use bbb_tiers::PendingWriteBacks;
use bbb_tracker::Transfer;

use crate::operator::NodeState;

pub(super) fn add(scrape: &mut Scrape, node: &NodeState) {
    let disk = node.disk.stats();
    requests(scrape, node, &disk);
    // `transferred` returns the number of blobs and their size.
    let bytes = |transfer| node.tracker.transferred(transfer).1 as f64;
    scrape.counters(
        "bbb_client_bytes_total",
        "Uncompressed size of the blobs that clients read and wrote.",
        ["op"],
        [(["get"], bytes(Transfer::Read)), (["put"], bytes(Transfer::Write))],
    );
    scrape.counters(
        "bbb_rechecks_total",
        "Cache hits, reuses and warm results whose action was run again, by verdict.",
        ["verdict"],
        node.rechecks.counts().into_iter().map(|(verdict, count)| ([verdict], count as f64)),
    );
    let of_disk = |bytes: u64| [(["disk"], bytes as f64)];
    scrape.gauges("bbb_cache_bytes", "Size of the cache.", ["tier"], of_disk(disk.taken_bytes));
    scrape.gauges(
        "bbb_cache_limit_bytes",
        "Limit of the size of the cache.",
        ["tier"],
        of_disk(disk.limit_bytes),
    );
    let help = "Size of the entries evicted from the disk.";
    scrape.counter("bbb_evicted_bytes_total", help, disk.evicted_bytes as f64);
    let bucket = node.bucket.as_ref().map(|bucket| bucket.stats());
    let damaged = [("disk", Some(disk.damaged)), ("bucket", bucket.map(|stats| stats.damaged))];
    scrape.counters(
        "bbb_damaged_total",
        "Entries that failed verification and were dropped.",
        ["tier"],
        damaged.into_iter().filter_map(|(tier, count)| Some(([tier], count? as f64))),
    );
    if let Some((bucket, stats)) = node.bucket.as_ref().zip(bucket) {
        bucket.add_metrics(scrape);
        let known = |bytes: Option<u64>| bytes.map(|bytes| ([], bytes as f64));
        let help = "Size of the blobs and results in the bucket.";
        scrape.gauges("bbb_bucket_stored_bytes", help, [], known(bucket.stored_bytes()));
        scrape.gauges(
            "bbb_bucket_limit_bytes",
            "The value of --bucket_size.",
            [],
            known(bucket.limit_bytes()),
        );
        let bytes = [(["get"], stats.bytes_in as f64), (["put"], stats.bytes_out as f64)];
        scrape.counters(
            "bbb_bucket_bytes_total",
            "Bytes read from and written to the bucket.",
            ["op"],
            bytes,
        );
    }
    if let Some(tiers) = &node.tiers {
        write_back(scrape, tiers.pending_counts());
    }
}

fn requests(scrape: &mut Scrape, node: &NodeState, disk: &DiskStats) {
    let actions = &node.telemetry.metrics;
    let blobs = |transfer| node.tracker.transferred(transfer).0;
    let mut counts = vec![
        (["result", "all", "get", "hit"], actions.hits()),
        (["result", "all", "get", "miss"], actions.misses()),
        (["blob", "all", "find", "hit"], blobs(Transfer::Present)),
        (["blob", "all", "find", "miss"], blobs(Transfer::Missing)),
        (["blob", "all", "get", "hit"], blobs(Transfer::Read)),
        (["blob", "all", "put", "stored"], blobs(Transfer::Write)),
        (["result", "disk", "get", "hit"], disk.result_hits),
        (["result", "disk", "get", "miss"], disk.result_misses),
        (["blob", "disk", "get", "hit"], disk.hits - disk.result_hits),
        (["blob", "disk", "get", "miss"], disk.misses - disk.result_misses),
    ];
    if let Some(peers) = node.cluster.as_ref().map(|cluster| (cluster.stats)()) {
        counts.push((["blob", "peer", "get", "hit"], peers.hits));
        counts.push((["blob", "peer", "get", "miss"], peers.misses));
    }
    scrape.counters(
        "bbb_cache_requests_total",
        "Action results and blobs that were asked for. The tier all is what clients saw.",
        ["kind", "tier", "op", "result"],
        counts.into_iter().map(|(labels, count)| (labels, count as f64)),
    );
}

fn write_back(scrape: &mut Scrape, queue: PendingWriteBacks) {
    let pending = (queue.blobs + queue.results) as f64;
    let help = "Blobs and results that are not in the bucket yet.";
    scrape.gauge("buildbuildbuild_write_back_pending", help, pending);
    let help = "Size of pending blobs.";
    scrape.gauge("buildbuildbuild_write_back_pending_bytes", help, queue.bytes as f64);
    let help = "Pending entries whose upload keeps failing.";
    scrape.gauge("buildbuildbuild_write_back_set_aside", help, queue.set_aside as f64);
    let help = "Entries uploaded to the bucket.";
    scrape.counter("buildbuildbuild_write_back_written_total", help, queue.written as f64);
    let help = "Entries given up because they were damaged.";
    scrape.counter("buildbuildbuild_write_back_dropped_total", help, queue.dropped as f64);
}
