# shellcheck shell=bash
# shellcheck disable=SC2154 # names are shared between these files
# Parts of the suite: members die, restart, change address, pause, leave, are partitioned and lose packets.

# ends NAME: waits for the node's process to exit. That is far less than the longest --drain_timeout here.
ends() { wait_until 60 not alive "$1"; }
# restart NAME FLAG...: stops a node gracefully and starts it again.
restart() {
  node_signal "$1" TERM
  ends "$1" || { echo "    $1 does not end" && node_signal "$1" KILL; }
  net_node "$@"
}
# form COUNT FLAG...: starts a cluster of n1, n2... that join the first two.
form() {
  mapfile -t members < <(numbered n 1 "$1")
  local name
  net_hosts n "$1"
  shift
  shared_folder
  sealed
  part_flags+=("$@")
  for name in "${members[@]}"; do net_node "$name"; done
  check "$part: a cluster" together "${members[@]}"
}

deaths() {
  form 5 "--join=10.0.0.1:7946,10.0.0.2:7946"
  node_signal n5 KILL
  check "a killed node is noticed" see n1 n2 n3 n4 -- n1 n2 n3 n4
  net_node n5
  check "started again, it is back" together "${members[@]}"
  node_signal n5 KILL
  net_node n5
  check "killed and started at once, it is there" together "${members[@]}"
  check "and stays" keep_seeing 6 "${members[@]}" -- "${members[@]}"
  node_signal n4 KILL
  net_readdress n4 10.0.0.44 fd00::44
  net_node n4
  check "started again with another address, it is back" together "${members[@]}"
  check "with that address" equal "$(gossip_of n1 n4)" 10.0.0.44:7946
  node_signal n1 KILL
  node_signal n2 KILL
  check "the death of both --join hosts is noticed" see n3 n4 n5 -- n3 n4 n5
  net_node n1
  net_node n2
  check "and are back" together "${members[@]}"
  node_signal n3 STOP
  check "a stopped node is noticed" see n1 n2 n4 n5 -- n1 n2 n4 n5
  node_signal n3 CONT
  check "the resumed node rejoins" together "${members[@]}"
}

# On the first signal a node announces its departure and finishes open calls. On the second it exits at once.
leaving() {
  local client
  form 3 --join=10.0.0.1:7946 --drain_timeout=5m
  node_signal n3 TERM
  check "leaving: the others are notified" see n1 n2 -- n1 n2
  check "leaving: an idle node ends" ends n3
  net_node n3
  check "leaving: it comes back" together n1 n2 n3
  : >"$work/ledger"
  # Latency keeps the upload open.
  net air "$part" 0 30
  begin_upload n3 $((40 << 20))
  client=$!
  node_signal n3 TERM
  check "leaving: the others are notified while an upload is open" see n1 n2 -- n1 n2
  wait $client
  echo "    $(cat "$work/written")"
  check "leaving: the upload is acknowledged" equal "$(wc -l <"$work/ledger")" 1
  check "leaving: the node ends" ends n3
  net air "$part" 0 0
  check "leaving: another one has what was uploaded" on n1 "$trial/ledger" verify --server=grpc://10.0.0.2:1234 --ledger="$work/ledger"
  net_node n3
  check "leaving: back again" together n1 n2 n3
  net air "$part" 0 30
  begin_upload n3 $((400 << 20))
  client=$!
  node_signal n3 TERM
  check "leaving: the others are notified again" see n1 n2 -- n1 n2
  check "leaving: the node stays up for the upload" alive n3
  node_signal n3 TERM
  check "leaving: a second signal ends it" ends n3
  wait $client
  check "leaving: before the upload is acknowledged" equal "$(wc -l <"$work/ledger")" 1
}
# begin_upload NODE BYTES: a client on host n1 uploads a blob to it; returns when some of it is under way.
begin_upload() {
  local before
  before=$(net count "$part" | cut -d' ' -f2)
  on n1 "$trial/ledger" write --server="grpc://${host_address[$1]}:1234" --ledger="$work/ledger" --seed=$RANDOM --steps=1 \
    --blob_bytes="$2" --concurrency=1 >"$work/written" 2>"$log" &
  # The client first generates and hashes the whole blob.
  check "an upload is under way" wait_until 120 more_bytes_than $((before + (5 << 20)))
}
more_bytes_than() { [ "$(net count "$part" | cut -d' ' -f2)" -gt "$1" ]; }

# Two of five are cut off until each side has removed the other; in a long run for a minute.
cut_off() {
  form 5 "$@"
  net move "$part.n4" "$part.away"
  net move "$part.n5" "$part.away"
  check "$part: one side" see n1 n2 n3 -- n1 n2 n3
  check "$part: the other side" see n4 n5 -- n4 n5
  check "$part: the partition persists" keep_seeing "$(by_length 8 50)" n1 n2 n3 -- n1 n2 n3
  check "$part: on both sides" at_present together n4 n5
  net move "$part.n4" "$part"
  net move "$part.n5" "$part"
  check "$part: one cluster again" together "${members[@]}"
  check "$part: the healed cluster is stable" keep_seeing 3 "${members[@]}" -- "${members[@]}"
}
partition_join() { cut_off --join=10.0.0.1:7946; }
partition_broadcast() { cut_off --autojoin_udp=10.0.0.255:9876; }
partition_list() { cut_off --autojoin_s3=members; }

# Each packet is lost with a probability of 1 in 5, and comes 100 ms late, in either direction.
lossy() {
  form 10 "--join=10.0.0.1:7946,10.0.0.2:7946"
  net air "$part" 20 100
  check "lossy: no node loses another" keep_seeing "$(by_length 15 60)" "${members[@]}" -- "${members[@]}"
  node_signal n7 KILL
  check "lossy: a killed node is noticed even so" see n1 n2 n3 -- n1 n2 n3 n4 n5 n6 n8 n9 n10
  net_node n7
  check "lossy: and joins" together "${members[@]}"
}
