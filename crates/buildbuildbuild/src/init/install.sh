#!/bin/sh
# sh install.sh HOST...: installs this folder's settings and restarts the service, on one machine after the other.
# It needs SSH as root, or sudo without a password. Without SSH, copy the folder and run `sh install.sh --here` as root.
set -eu
cd "$(dirname "$0")"
if [ "${1:?name the machines as for ssh}" != --here ]; then
  for host; do
    echo "== $host"
    tar -cf - --exclude=ca.key . | ssh "$host" '
      copy=$(mktemp -d) && trap "rm -r $copy" EXIT && mkdir "$copy/files" && tar -xf - -C "$copy/files" &&
      $([ "$(id -u)" = 0 ] || echo sudo) sh "$copy/files/install.sh" --here'
  done
  exit
fi
