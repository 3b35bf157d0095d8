"""counts.py QUERY S3_PORT PLACE UPLOADED NODE_PORT...: waits until DuckDB and the nodes count the same actions.

DuckDB runs QUERY. UPLOADED is the number of results that clients stored. PLACE says where the rows must be:
'anywhere', or 'compacted' for the Parquet files alone.
"""

import json
import os
import re
import sys
import time
import urllib.parse
import urllib.request

import duckdb
import s3fs

DEADLINE_SECONDS = 180

documented, s3_port, place, uploaded, *node_ports = sys.argv[1:]
bucket = s3fs.S3FileSystem(
    endpoint_url=f"http://127.0.0.1:{s3_port}",
    key=os.environ["AWS_ACCESS_KEY_ID"],
    secret=os.environ["AWS_SECRET_ACCESS_KEY"],
    client_kwargs={"region_name": "garage"},
    use_listings_cache=False,
)
http = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def counted_by_duckdb():
    query = documented
    # DuckDB refuses a pattern that matches no file.
    if not bucket.find("bbb/insight/v1/tables/actions"):
        query = re.sub(r"read_parquet\(.*", "(SELECT '' AS segment, '' AS outcome LIMIT 0)", query)
    if place == "compacted" or not bucket.find("bbb/insight/v1/journal"):
        query = re.sub(r"read_ndjson_objects\(.*", "(SELECT '' AS filename, '{}' AS json)", query)
    with duckdb.connect(config={"autoinstall_known_extensions": False, "threads": 1}) as db:
        db.register_filesystem(bucket)
        return dict(db.sql(query).fetchall())


def page(port, path):
    return json.load(http.open(f"http://127.0.0.1:{port}{path}", timeout=60))


def counted_by_node(port):
    query = urllib.parse.quote("SELECT outcome, count(*) FROM actions GROUP BY 1")
    counts = dict(page(port, f"/data.json?q={query}")["answer"]["rows"])
    # The other pages read daily sums instead of rows.
    total = page(port, "/cache.json")["total"]
    sums = [counts.get("hit", 0), max(counts.get("miss", 0), counts.get("uploaded", 0))]
    return counts if [total["hits"], total["misses"]] == sums else {"sums differ": total}


deadline = time.monotonic() + DEADLINE_SECONDS
while time.monotonic() < deadline:
    try:
        counts = [counted_by_duckdb(), *map(counted_by_node, node_ports)]
    except (duckdb.Error, OSError) as error:
        # A file was replaced during the query, or the bucket failed a node.
        print(error, flush=True)
    else:
        print(counts, flush=True)
        if any(count.get("uploaded", 0) > int(uploaded) for count in counts):
            sys.exit(f"more than {uploaded} rows")
        if all(count == counts[0] for count in counts) and counts[0].get("uploaded") == int(uploaded):
            sys.exit()
    time.sleep(0.5)
sys.exit(f"expected {uploaded} rows everywhere")
