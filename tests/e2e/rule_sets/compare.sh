# shellcheck shell=bash disable=SC2154 # the suite sets languages and early_steps
# Builds the workspace in the current folder in four ways, and compares the outcomes. Sourced after lib.sh.
# Each of 'languages' is a package with the targets of project/outcomes.bzl. 'early_steps' has the mnemonics of the actions
# that a mixed build runs on the other side from the rest.
. "$root/tests/e2e/bucket.sh"
. "$root/tests/e2e/members.sh"

workers=(one two three)

busy_workers() {
  slots=2 s3_flags=(--bucket="$work/bucket") member_flags=(--cache_size=8GiB)
  members "${workers[@]}"
  agreed 60 || die "the nodes form no cluster"
  touch "$work/busy"
  PYTHONPATH=$root/tests "$python_of_lab" "$root/tests/e2e/rule_sets/neighbours.py" "${node_port[two]}" "$work/busy" \
    "${workers[@]}" >"$work/neighbours" &
  neighbours=$!
}

# outcome LANGUAGE: prints its verdicts, its output and the digests of its programs.
outcome() {
  awk -v package="//$1:" 'index($1, package) == 1 { sub(/ in [0-9.]+s$/, ""); $1 = $1; print }' "$log" | sort
  cat "$bin/$1/printed.txt"
  manifest "$bin/$1" | grep -E '/(program|passes|fails)(_deploy)?(\.jar)?$'
}

# builds WAY EARLY_STRATEGY STRATEGY: builds from scratch. Each way has its own instance, and thus no cache hits.
builds() {
  local way=$1 language step flags=(--spawn_strategy="$3") targets=("${languages[@]/#///}")
  for step in "${early_steps[@]}"; do flags+=(--strategy="$step=$2"); done
  [ "$way" = local ] || flags+=(--remote_executor="$(address_of one)" --remote_instance_name="$way" --jobs=8
    --remote_download_all --noremote_accept_cached --noremote_upload_local_results --remote_grpc_log="$work/$way.calls")
  bz "$suite" clean
  check "$way: everything builds, and some tests fail" exits 3 bz "$suite" test --keep_going "${flags[@]}" "${targets[@]/%/:all}"
  bazel_line
  cp "$log" "$work/$way.log"
  for language in "${languages[@]}"; do
    outcome "$language" >"$work/$way.$language"
    if [ "$way" = local ]; then
      check "local, $language: the verdicts and the output are right" equal "$(head -n 3 "$work/local.$language" | xargs)" \
        "//$language:fails FAILED //$language:passes PASSED https://ci.example/api/builds"
      check "local, $language: the program has a digest" says_like "$work/local.$language" '^[0-9a-f]{64} .*/program$'
    else
      check "$way, $language: the programs, output and verdicts are the local ones" same_files "$work/local.$language" "$work/$way.$language"
    fi
  done
}
is_mixed() { at_least "$(remote_count)" ${#languages[@]} && at_least "$(local_count)" ${#languages[@]}; }

compare_all() {
  bin=$(bazel_info "$suite" bazel-bin)
  builds local sandboxed sandboxed
  builds remote remote remote
  check "remote: nothing runs locally" equal "$(local_count)" 0
  check "remote: all workers take part" equal "$(ran_where "$work/remote.calls" | wc -l)" 3
  builds remote-first remote sandboxed
  check "remote-first: both sides run actions" is_mixed
  builds local-first sandboxed remote
  check "local-first: both sides run actions" is_mixed
  rm "$work/busy"
  check "the other client's actions have all succeeded" wait "$neighbours"
  check "they ran on every worker" equal "$(sort -u "$work/neighbours" | wc -l)" 3
}
