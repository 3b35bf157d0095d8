# shellcheck shell=bash
# Starts the suite again in a network that has only loopback, and with mounts of its own. Sourced before lib.sh.
if [ -z "${BBB_INSIDE:-}" ]; then
  as=()
  [ "$(id -u)" = 0 ] || as=(--user --map-current-user --keep-caps)
  # shellcheck disable=SC2016 # for the inner shell
  exec env BBB_INSIDE=loopback unshare "${as[@]}" --net --mount sh -c 'ip link set lo up && exec "$@"' - "$0" "$@"
fi
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY

# own_hosts LINE...: replaces /etc/hosts for this suite.
own_hosts() {
  printf '%s\n' "$@" >"${work:?}/hosts"
  mount --bind "$work/hosts" /etc/hosts || die "cannot give the suite its own /etc/hosts"
}
