# shellcheck shell=bash disable=SC2154 # lib.sh sets the folders
# Debian's Docker daemon, in the namespaces of kubernetes/machine.sh. It ends with them, and so does its data.
# BBB_DOCKER_PLUGINS names a folder with another docker-compose and docker-buildx.

# The address at which containers reach the suite.
gateway=172.17.0.1

link_programs() {
  local usr=$clients/docker-image/usr
  mkdir "$work/bin" "$DOCKER_CONFIG"
  ln -s "$usr"/bin/{docker,containerd,containerd-shim-runc-v2} "$usr"/sbin/{dockerd,docker-proxy} "$work/bin"
  ln -s "${BBB_DOCKER_PLUGINS:-$usr/libexec/docker/cli-plugins}" "$DOCKER_CONFIG/cli-plugins"
  PATH=$work/bin:$PATH
}

start_daemon() {
  unset "${!DOCKER_@}" "${!COMPOSE_@}" {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
  export DOCKER_HOST=unix:///run/suite-docker.sock DOCKER_CONFIG=$work/docker
  link_programs
  ip link set lo up
  # The plugin 'opt' would write to the machine's /opt.
  printf '%s\n' 'version = 2' 'disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]' >"$work/containerd.toml"
  containerd --config="$work/containerd.toml" --address=/run/suite-containerd.sock >"$work/containerd.log" 2>&1 </dev/null &
  echo '{}' >"$work/daemon.json"
  dockerd --config-file="$work/daemon.json" --containerd=/run/suite-containerd.sock --host="$DOCKER_HOST" --bip=$gateway/16 --dns=$gateway \
    >"$work/dockerd.log" 2>&1 </dev/null &
  wait_until 120 docker info >"$log" 2>&1 || die "Docker does not start; see $work/dockerd.log"
  say "$(dockerd --version); $(docker compose version)"
}
