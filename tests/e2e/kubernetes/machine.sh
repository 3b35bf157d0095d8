# shellcheck shell=bash
# Namespaces and cgroups in which a kubelet may act as the owner of the machine. It sees only the suite's
# processes, network and cgroups, and cannot write the kernel's global settings. Sourced after lib.sh.

# A script that has a network of its own already empties this beforehand.
[ -v machine_network ] || machine_network=--net
# The parent cgroup of the suite, once in each hierarchy.
parent_groups=()
has_cgroup2() { [ -e /sys/fs/cgroup/cgroup.controllers ]; }
# Prints 'CONTROLLERS PATH' for each hierarchy of version 1.
hierarchies() { awk -F: '$1 != 0 { print $2, $3 }' /proc/self/cgroup; }

make_parent_groups() {
  local controllers path group name
  if has_cgroup2; then
    # A group with processes cannot give controllers to its children, so the parent is below the root.
    for name in cpu cpuset memory pids; do
      grep -qw $name /sys/fs/cgroup/cgroup.subtree_control || die "the kubelet needs $name in /sys/fs/cgroup/cgroup.subtree_control"
    done
    parent_groups=("/sys/fs/cgroup/bbb-kubernetes-$$")
    mkdir "${parent_groups[0]}" || die "cannot create a cgroup"
    return
  fi
  while read -r controllers path; do
    group=/sys/fs/cgroup/${controllers#name=}${path%/}/bbb-kubernetes-$$
    mkdir "$group" || die "cannot create $group"
    parent_groups+=("$group")
    [ "$controllers" != cpuset ] || for name in cpus mems; do cat "$group/../cpuset.$name" >"$group/cpuset.$name"; done
  done < <(hierarchies)
}
# Fails while a group still has processes.
remove_group() { find "$1" -depth -type d -delete 2>/dev/null; }
remove_parent_groups() {
  local group
  for group in "${parent_groups[@]}"; do wait_until 30 remove_group "$group" || echo "NOT OK: cannot remove $group"; done
}

# machine_enter: runs the suite again in new namespaces, and exits as it does. Returns only there.
machine_enter() {
  inner=''
  [ "${BBB_INSIDE:-}" != "$suite" ] || return 0
  [ "$(id -u)" = 0 ] || die "a kubelet must run as root"
  [[ $root != /var/l* && $work != /var/l* ]] || die "the suite replaces /var/lib and /var/log, so its files cannot be there"
  # The end of the first process of the namespace ends all others.
  trap '[ -z "$inner" ] || kill -s KILL "$inner"; remove_parent_groups; rm -rf --one-file-system "$work/var/lib"' EXIT
  make_parent_groups
  # The waiting 'unshare' stays outside of the parent groups, which in version 2 must become empty.
  # shellcheck disable=SC2016,SC2086 # for the inner shell; no word if empty
  BBB_INSIDE=$suite unshare $machine_network --mount --uts --ipc --pid --fork --kill-child --mount-proc bash -c '
    for group in $0; do echo $$ >"$group/cgroup.procs" || exit; done
    exec unshare --cgroup "$@"' "${parent_groups[*]}" "$0" &
  inner=$!
  wait "$inner"
  local code=$?
  inner=''
  exit $code
}

# Mounts the hierarchies again, so that the suite's parent group is their root.
mount_groups() {
  local controllers
  if has_cgroup2; then
    umount --lazy /sys/fs/cgroup
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    mkdir /sys/fs/cgroup/suite
    echo $$ >/sys/fs/cgroup/suite/cgroup.procs
    echo "$BASHPID" >/sys/fs/cgroup/suite/cgroup.procs
    sed -E 's/(^| )/ +/g' /sys/fs/cgroup/cgroup.controllers >/sys/fs/cgroup/cgroup.subtree_control
    return
  fi
  umount --lazy /sys/fs/cgroup
  mount -t tmpfs -o mode=755 cgroups /sys/fs/cgroup
  while read -r controllers _; do
    mkdir "/sys/fs/cgroup/${controllers#name=}"
    mount -t cgroup -o "${controllers/#name=/none,name=}" cgroup "/sys/fs/cgroup/${controllers#name=}"
  done < <(hierarchies)
}

# Makes the kernel's settings read-only, except those of the network namespace.
protect_kernel_settings() {
  local setting file
  # A user namespace can mount /proc only while one mount of it is not covered anywhere.
  mkdir /run/proc
  mount -t proc proc /run/proc
  mount --bind -o ro /proc/sys /proc/sys
  mount --bind /run/proc/sys/net /proc/sys/net
  mount -o remount,bind,ro /sys
  # The kubelet refuses to start unless it reads or can write these values. It gets files that hold them.
  for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp /run/setting.XXXXXX)
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
  done
}

# Replaces what Kubernetes and containerd write to. Expects 'set -e'.
machine_prepare() {
  mount -t tmpfs -o mode=755 run /run
  mkdir -p "$work"/var/{lib,log}
  # With the options of a hardened node, which the sandbox must keep when it mounts parts of a volume.
  mount --bind -o nosuid,nodev "$work/var/lib" /var/lib
  mount --bind "$work/var/log" /var/log
  mount_groups
  protect_kernel_settings
  # For the mounts of volumes. 'unshare' has already cut off the propagation to the machine.
  mount --make-rshared /
  hostname node
}
