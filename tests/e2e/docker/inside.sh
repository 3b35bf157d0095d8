#!/usr/bin/env bash
# inside.sh STEP [ARGUMENT...]: what the suite's actions do with Docker. A step fails at its first failed command.
# shellcheck disable=SC2016 # scripts for the containers' shells
set -euxo pipefail

eventually() { until "$@"; do sleep 0.2; done; }
fetch() { python3 -c 'import sys, urllib.request; print(urllib.request.urlopen(sys.argv[1]).read().decode().strip())' "$1"; }

# pulls DIGEST_OF_AN_INDEX
pulls() {
  docker info --format '{{.Driver}}' | grep overlay
  for image in "ghcr.io/acme/shell@$1" ghcr.io/acme/shell:multi shell:1; do docker run --rm "$image" true; done
}
load() { docker load --input shell.tar && docker run --rm --pull=never loaded:1 true; }
build() {
  printf 'FROM ghcr.io/acme/shell:multi\nRUN echo made >/file' | DOCKER_BUILDKIT=1 docker build --tag made -
  docker run --rm made grep made /file
}
compose() {
  cat >compose.yaml <<END
services:
  web: {image: shell:1, command: httpd -f -h /etc, healthcheck: {test: wget -O- 127.0.0.1/hosts, interval: 1s}}
  user: {image: shell:1, command: wget -O- web/hosts, depends_on: {web: {condition: service_healthy}}}
END
  docker compose run -T user
}
# output FILE
output() { docker run --rm -v "$PWD:/w" shell:1 sh -ec 'echo theirs >$0; chmod 600 $0; chown 999:999 $0' "/w/$1"; }
# twin NAME GATE: serves its name, and reads it back once the gate is open.
twin() {
  docker run -d --name web -p 80:80 shell:1 sh -c 'echo $0 >/index.html; exec httpd -f -r twin-$0' "$1"
  eventually test -e "$2"
  [ "$(eventually fetch http://localhost)" = "$1" ]
}
privileged() {
  docker run --rm --privileged --network=host shell:1 sh -c \
    '! find /dev -type b | grep . && ! mknod /zero c 1 5 && ! (: >>/proc/sys/kernel/core_pattern) && ! dmesg'
}
# reach_node: succeeds only through the bridge.
reach_node() { docker run --rm shell:1 wget -O- http://198.19.255.2:1234/healthz; }

"$@"
