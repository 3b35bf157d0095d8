# shellcheck shell=bash
# Compares remote and cached builds of the current folder with a local one, for any version of Bazel. Sourced after lib.sh.

# Flags of all builds, such as the choice of a compiler.
common=()

# outputs_of BASE NAME: saves the digests of what was built as $work/NAME.sums.
outputs_of() { manifest "$(bazel_info "$1" bazel-bin)" >"$work/$2.sums"; }
remote_build() { bz "$suite" build "${common[@]}" --remote_executor="$server" --spawn_strategy=remote --remote_timeout=600 --jobs=16 "$@"; }

# equals_local_build WHAT ACTIONS OUTPUTS TARGET...: builds locally, cold, warm and without downloads. ACTIONS and OUTPUTS are the
# minimum counts.
equals_local_build() {
  local ran what=$1 actions=$2 outputs=$3 targets=("${@:4}")
  bz "$suite" clean
  check "$what: local build, to compare with" bz "$suite" build "${common[@]}" --spawn_strategy=local --jobs="$(nproc)" "${targets[@]}"
  outputs_of "$suite" local

  bz "$suite" clean
  check "$what: remote build" remote_build "${targets[@]}"
  echo "    $(bazel_line)"
  ran=$(remote_count)
  check "$what: at least $actions actions ran remotely" at_least "$ran" "$actions"
  check "$what: none locally" equal "$(local_count)" 0
  outputs_of "$suite" remote
  check "$what: there are at least $outputs outputs" at_least "$(wc -l <"$work/remote.sums")" "$outputs"
  check "$what: outputs match the local build" same_files "$work/local.sums" "$work/remote.sums"

  bz "$suite" clean
  check "$what: warm build" remote_build "${targets[@]}"
  check "$what: warm: nothing ran" equal "$(remote_count)$(local_count)" 00
  check "$what: warm: all came from the cache" at_least "$(hit_count)" "$ran"
  outputs_of "$suite" warm
  check "$what: warm: outputs are the same" same_files "$work/local.sums" "$work/warm.sums"

  bz "$suite" clean
  check "$what: minimal: builds" remote_build --remote_download_minimal "${targets[@]}"
  check "$what: minimal: all came from the cache" at_least "$(hit_count)" "$ran"
  check "$what: minimal: no archive was downloaded" prints_nothing find "$(bazel_info "$suite" bazel-bin)/" -name '*.a'
}

# shares_local_builds WHAT ACTIONS ARGUMENT...: with only a cache, a second build finds what the first made locally.
shares_local_builds() {
  local ran what="$1: cache alone" actions=$2
  # A different environment avoids hits on the results of other builds.
  local build=(bz "$suite" build "${common[@]}" --remote_cache="$server" --spawn_strategy=local --action_env="ONLY_CACHED=$what" "${@:3}")
  bz "$suite" clean
  check "$what: builds" "${build[@]}"
  ran=$(local_count)
  check "$what: all ran locally" at_least "$ran" "$actions"
  check "$what: nothing was cached" equal "$(hit_count)" 0
  outputs_of "$suite" uploaded
  bz "$suite" clean
  check "$what: builds again" "${build[@]}"
  check "$what: from the cache" at_least "$(hit_count)" "$ran"
  check "$what: nothing ran" equal "$(local_count)" 0
  outputs_of "$suite" downloaded
  check "$what: outputs are the same" same_files "$work/uploaded.sums" "$work/downloaded.sums"
}
