# shellcheck shell=bash
# shellcheck disable=SC2154 # names are shared between these files
# The Bazel builds that run while nodes are disturbed.

jobs=6
case ${BBB_PROJECT:-sleeps} in
  sleeps) project=$work/project patience_s=120 waves=1 && cp -r "$here/project" "$project" ;;
  # Each restart costs a waiting action one of its retries. Compiles vary in length, so some wait through a wave.
  abseil) project=$clients/abseil patience_s=600 waves=3 ;;
  *) die "BBB_PROJECT is '$BBB_PROJECT', want sleeps or abseil" ;;
esac
cd "$project" || die "there is no $project: run scripts/setup-clients abseil"
base=restarts-${BBB_PROJECT:-sleeps}
targets=(//:all)
if [ "${BBB_PROJECT:-}" = abseil ]; then
  mapfile -t targets < <(abseil_libraries "$base")
fi

# build PORT: one build in which every action runs. Bazel's default of 5 retries gives a node about two seconds to start,
# which a machine that runs other suites cannot promise.
build() {
  local salt
  salt=$(date +%s%N)
  bz "$base" build --remote_executor="grpc://127.0.0.1:$1" --spawn_strategy=remote --jobs=$jobs \
    --remote_retries="${BBB_RETRIES:-12}" --action_env="SALT=$salt" --symlink_prefix=/ "${targets[@]}" || return
  [ "${BBB_PROJECT:-}" = abseil ] ||
    equal "$(cat "$bazel_bases/$bazel_version-$base"/execroot/_main/bazel-out/*/bin/?_4.txt | grep -c "^$salt ")" 30
}

# start_builds PORT: builds again and again until finish_builds, or until one build fails.
start_builds() {
  : >"$work/building"
  while [ -e "$work/building" ] && kill -0 $$; do build "$1" || exit; done &
  builds=$!
}
finish_builds() {
  rm "$work/building"
  wait "$builds"
  check "$part: no build failed" equal $? 0
}

# page NODE PATH
page() { curl --silent --max-time 10 "http://127.0.0.1:${node_port[$1]}$2"; }
# work_count NODE KEY: a counter of the scheduler, or 0 while it does not answer.
work_count() { page "$1" /cluster | sed -nE "s/^    \"$2\": ([0-9]+),?\$/\1/p" | grep . || echo 0; }

# progresses NODE: waits until more actions have started than Bazel runs at once, and some are running.
progresses() {
  local wanted=$(($(work_count "$1" granted) + waves * jobs + 1)) deadline=$((SECONDS + patience_s))
  until [ "$(work_count "$1" granted)" -ge $wanted ] && [ "$(work_count "$1" executing)" -gt 0 ]; do
    if [ $SECONDS -ge $deadline ] || ! kill -0 "$builds" 2>/dev/null; then return 1; fi
    sleep 0.2
  done
}
