# shellcheck shell=bash
# For scripts: nodes on a bucket, and ledgers. Sourced after lib.sh.

slots=${BBB_SLOTS:-$(nproc)}

# use_prefix PREFIX: sets the bucket prefix for nodes started later.
use_prefix() { s3_flags[0]=--bucket=s3://$bucket/$1; }
# bucket_node NAME FOLDER [FLAG...]: a node with worker slots on the bucket of s3_flags, with its cache in FOLDER.
bucket_node() {
  local name=$1 folder=$2
  shift 2
  start_node "$name" "$folder" --worker_slots="$slots" "${s3_flags[@]}" "$@"
}
# fresh_node NAME FOLDER [FLAG...]: the same with an empty disk.
fresh_node() {
  rm -rf "$2/cache"
  bucket_node "$@"
}
address_of() { echo "grpc://127.0.0.1:${node_port[$1]}"; }

# ledger COMMAND NODE LEDGER [ARGUMENT...]: runs the client that records acknowledged writes, or verifies them against a
# node. Its totals go to $work/sums.
ledger() {
  local command=$1 node=$2 file=$3
  shift 3
  "$trial/ledger" "$command" --server="$(address_of "$node")" --ledger="$file" "$@" >"$work/sums" 2>"$log"
}
# ledger_sum NAME: one total of the last ledger run: blobs, results or failures.
ledger_sum() { sed -nE "s/.*$1=([0-9]+).*/\1/p" "$work/sums"; }
