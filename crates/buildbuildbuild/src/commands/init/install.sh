#!/bin/sh
# sh install.sh HOST[=SLOTS]...: installs this folder's settings and restarts the service, on one machine after the other.
# It needs SSH as root, or sudo without a password. Without SSH, copy the folder and run `sh install.sh --here` as root.
set -eu
cd "$(dirname "$0")"
if [ "${1:?name the machines as for ssh}" != --here ]; then
  for host; do
    slots=
    case $host in
      *=auto | *=[0-9] | *=[0-9][0-9] | *=[0-9][0-9][0-9]) slots=${host##*=} ;;
      *=*) echo "$host: the slots must be a number or auto" >&2 && exit 2 ;;
    esac
    echo "== $host"
    # shellcheck disable=SC2029 # This machine fills in the slots.
    tar -cf - --exclude=ca.key . | ssh "${host%=*}" "slots=$slots"'
      copy=$(mktemp -d) && trap "rm -r $copy" EXIT && mkdir "$copy/files" && tar -xf - -C "$copy/files" &&
      { [ -z "$slots" ] || sed -i "s/^BBB_WORKER_SLOTS=.*/BBB_WORKER_SLOTS=$slots/" "$copy/files/other-machines.env"; } &&
      $([ "$(id -u)" = 0 ] || echo sudo) sh "$copy/files/install.sh" --here'
  done
  exit
fi
