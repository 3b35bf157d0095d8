#!/bin/sh
# Usage: start.sh PROXY DOCKERD_FLAGS COMMAND...
# Starts dockerd, waits until it serves, and becomes the command. It uses only built-ins, and sets
# variables only in subshells, because the image and the environment are the action's.

run_daemon() {
  export PATH="$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
  export HTTPS_PROXY="$1" SSL_CERT_FILE=/var/lib/docker/proxy-ca.pem
  unset HTTP_PROXY NO_PROXY http_proxy https_proxy no_proxy
  # The wait needs the log level info, which conflicts with one in the image's daemon.json. That
  # is a clear error, where a missing line would be a timeout.
  # shellcheck disable=SC2086 # The flags are separate words.
  exec dockerd --log-level=info $2
}

# Prints a line when the daemon is ready.
write_log() {
  is_ready=
  while IFS= read -r line; do
    printf '%s\n' "$line" >&3
    case $is_ready:$line in :*'API listen on'*) is_ready=yes && echo ;; esac
  done 3>/var/lib/docker/dockerd.log
}

# The daemon becomes a child of the sandbox's init, so the command does not wait for it.
if ! (run_daemon "$1" "$2" 2>&1 | write_log &) | (read -r line); then
  echo "buildbuildbuild: the dockerd of the action's image did not start:" >&2
  while IFS= read -r line; do printf '%s\n' "$line"; done </var/lib/docker/dockerd.log >&2
  exit 125
fi
shift 2
exec "$@"
