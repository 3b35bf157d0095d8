# shellcheck shell=bash
# Shared by the bucket suites: nodes on a bucket, Bazel builds and ledgers. Sourced after lib.sh.

slots=${BBB_SLOTS:-$(nproc)}
library=$root/tests/bazel/library

# use_prefix PREFIX: sets the bucket prefix for nodes started later.
use_prefix() { s3_flags[0]=--bucket=s3://$bucket/$1; }
# use_format_1 PREFIX: the same for a new prefix, which then stays in bucket format 1.
use_format_1() {
  use_prefix "$1"
  s3 PUT "$bucket/$1/v1/meta/version" --data-binary $'buildbuildbuild bucket 1\n' || die "cannot write the version of $1"
}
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

# bucket_check: verifies the bucket of s3_flags. The report goes to the log.
bucket_check() { "$binary" bucket check "${s3_flags[@]:0:3}" >"$log" 2>&1 </dev/null; }
# pack_entries PREFIX: prints the entries of the packs below the prefix, as packs.py does.
pack_entries() {
  local key heads=$work/heads
  rm -rf "$heads"
  for key in $(s3_keys | grep "^$1/v2/packs/"); do
    s3 GET "$bucket/$key" --range 0-262143 --create-dirs --output "$heads/$key" || return
  done
  python3 "$root/tests/e2e/packs.py" "$heads"
}

# library_build NODE BASE ARGUMENT...: a clean build in tests/bazel/library by remote execution on that node.
library_build() {
  local node=$1 base=$2
  shift 2
  (
    cd "$library" || exit
    bz "$base" clean && bz "$base" build --remote_executor="$(address_of "$node")" --spawn_strategy=remote \
      --remote_timeout=600 --jobs=16 "$@"
  )
}
# library_sums BASE: the digests of what it built.
library_sums() { (cd "$library" && manifest "$(bazel_info "$1" bazel-bin)"); }

# compiles_run NODE: the node runs a compile of --config=slow.
compiles_run() { [[ $(descendants "${node_pid[$1]}" | xargs -r ps -o args= -p) == *'sleep 1; exec'* ]]; }

# ledger COMMAND NODE LEDGER [ARGUMENT...]: runs the client that records acknowledged writes, or verifies them against a
# node. Its totals go to $work/sums.
ledger() {
  local command=$1 node=$2 file=$3
  shift 3
  "$trial/ledger" "$command" --server="$(address_of "$node")" --ledger="$file" "$@" >"$work/sums" 2>"$log"
}
# ledger_sum NAME: one total of the last ledger run: blobs, results or failures.
ledger_sum() { sed -nE "s/.*$1=([0-9]+).*/\1/p" "$work/sums"; }
# noted KIND LEDGER...: counts the distinct blobs or results in these ledgers.
noted() {
  local kind=$1
  shift
  cat "$@" | grep "^$kind " | sort -u | wc -l
}
# check_ledger WHAT NODE LEDGER [ARGUMENT...]: checks that the node serves every ledger entry, byte for byte.
check_ledger() {
  local what=$1
  shift
  check "$what" ledger verify "$@"
  echo "    $(cat "$work/sums")"
}
