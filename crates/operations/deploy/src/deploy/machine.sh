# shellcheck shell=sh
# The steps that `deploy` runs on a machine, as root. It sends this file and a call to `sh`, and makes all decisions itself.
# Paths and marks are named once, in session.rs, which sets these variables:
# shellcheck disable=SC2154 # settings, files, home, state, roster and status_mark
set -eu
umask 022
PATH=$PATH:/usr/sbin:/sbin
name=buildbuildbuild
unit=/etc/systemd/system/$name.service
own_program=/usr/local/bin/$name
profile=/etc/apparmor.d/$name
# What is being checked, and what the machine had until its node is known to be healthy.
next=$state/next
previous=$state/previous
replaced="$settings $files $unit $own_program $state/record"

property() { systemctl show --value --property="$1" $name; }
encoded() { [ ! -f "$2" ] || echo "$1 $(base64 <"$2" | tr -d '\n')"; }
is_packaged() { dpkg-query --show --showformat='${Status}' $name 2>/dev/null | grep -q ' installed$'; }
is_restricted() { grep -qsx 1 /proc/sys/kernel/apparmor_restrict_unprivileged_userns; }

# Prints a line for each fact about the machine.
inspect() {
  echo "architecture $(uname -m)"
  echo "identity $(cat /proc/sys/kernel/random/boot_id) $(stat -c %d:%i /etc)"
  program=$own_program
  ! is_packaged || program=/usr/bin/$name
  echo "program $program"
  [ ! -f $program ] || echo "checksum $(sha256sum <$program)"
  [ ! -d "$previous" ] || echo interrupted
  active=$(property ActiveState)
  if [ "$active" = active ]; then
    echo running
    program=/proc/$(property MainPID)/exe
    case $(readlink "$program") in *' (deleted)') echo outdated ;; esac
    cache=$home
    ! grep -qs '^BBB_CACHE_DIR=.' "$settings" || cache=
    env -i HOME="$home" BBB_CACHE_DIR="$cache" "$program" --config="$settings" --print_config 2>/dev/null | sed 's/^/config /'
  fi
  echo "version $("$program" --version 2>/dev/null)"
  encoded settings "$settings"
  encoded unit $unit
  encoded record "$state/record"
  for file in "$files"/*; do
    case ${file##*/} in *[!a-z0-9_]*) ;; *) encoded "file ${file##*/}" "$file" ;; esac
  done
}

# hold OPERATOR: takes the lock and inspects. Then it answers the heartbeats on descriptor 3. A minute without one frees the lock.
hold() {
  # Containers may share /run.
  lock=/run/$name-deploy-$(stat -c %i /etc).lock
  umask 077
  exec 9>>"$lock"
  if flock --wait 5 9; then echo "$1" >"$lock"; else echo "holder $(cat "$lock")"; fi
  inspect
  echo holding
  while [ "$(timeout 60 dd bs=512 count=1 <&3 2>/dev/null | wc -c)" != 0 ]; do echo; done
  exit
}

# Empties the folder of what is being checked. The program and the other files follow.
prepare() {
  discard
  mkdir -p "$next/files" "$next/scratch"
  chmod 700 "$next"
}
receive() { base64 -d >"$next/$1"; }
discard() {
  rm -rf "$next"
  rmdir "$state" 2>/dev/null || true
}

# choose_user NEEDS_ROOT: a check creates no user, so `nobody` stands in for that of the service.
choose_user() {
  user=nobody
  ! id $name >/dev/null 2>&1 || user=$name
  if [ "$1" = true ] || { [ "$(property LoadState)" = loaded ] && [ -z "$(property User)" ]; }; then user=root; fi
}
as_user() {
  [ "$(id -u $user)" = 0 ] || set -- setpriv --reuid=$user --regid="$(id -g $user)" --init-groups "$@"
  (cd / && env -i PATH="$PATH" HOME="$home" "$@")
}

# Whether the service may be given this folder: it is new or empty, or it holds only a cache or a bucket.
is_free() {
  [ -z "$(find "$1/" -mindepth 1 -maxdepth 1 ! -name lost+found 2>/dev/null)" ] || [ -e "$1/v1/meta" ] || [ "$1" = "$home" ] ||
    { [ -e "$1/VERSION" ] && [ -z "$(find "$1/" -mindepth 1 -maxdepth 1 -name '.*')" ]; }
}

# check NEEDS_ROOT PROGRAM CACHE_DIR BUCKET_FOLDER FLAG...: prints the version of the program, and what its doctor finds.
check() {
  choose_user "$1"
  program=$2 cache=$3 bucket=$4
  shift 4
  chown -R root:"$(id -g $user)" "$next"
  chmod -R u=rwX,g=rX,o= "$next"
  chown $user "$next/scratch"
  [ ! -f "$next/$name" ] || chmod 750 "$next/$name"
  if is_free "$cache" && ! as_user test -w "$cache"; then cache=$next/scratch/cache; fi
  if [ -n "$bucket" ] && is_free "$bucket" && ! as_user test -w "$bucket"; then set -- --bucket="$next/scratch/bucket" "$@"; fi
  if is_restricted; then
    sed "s|^profile $name [^ ]*|profile $name-check $next/$name|" "$next/profile" >"$next/check-profile"
    apparmor_parser --replace --skip-cache "$next/check-profile"
    trap 'apparmor_parser --remove --skip-cache "$next/check-profile"' EXIT
  fi
  as_user "$program" --version
  as_user "$program" doctor --json --config="$next/check.env" --cache_dir="$cache" "$@" 2>&1 || true
}

# diagnose PROGRAM CACHE_DIR FLAG...: prints what doctor finds beside the running node.
diagnose() {
  choose_user false
  program=$1 cache=$2
  shift 2
  as_user "$program" doctor --json --config="$settings" --cache_dir="$cache" "$@" 2>&1 || true
  systemctl is-active --quiet $name || { echo "the service is $(property ActiveState)" >&2 && false; }
}

# put MODE SOURCE TARGET: replaces a file in one step, also a running program.
put() {
  [ -f "$2" ] && ! cmp -s "$2" "$3" || return 0
  install -D -m "$1" -g $name "$2" "$3.new"
  mv -f "$3.new" "$3"
}

# Installs what a running node reads again by itself, or not at all.
update() {
  for file in "$next"/files/*; do put 640 "$file" "$files/${file##*/}"; done
  put 600 "$next/record" "$state/record"
}

# Replaces the roster, which the node reads again by itself.
publish() {
  mkdir -p "$state"
  base64 -d >"$state/roster"
  put 640 "$state/roster" "$roster"
  rm "$state/roster"
}

# provide PROGRAM: installs the package of that name if the program is missing, and says what has happened.
provide() {
  ! command -v "$1" >/dev/null || return 0
  if log=$(install_package "$1" 2>&1 </dev/null); then echo "installed $1"; else echo "cannot install $1: $(echo "$log" | tail -n 1)"; fi
}
install_package() {
  if command -v apt-get >/dev/null; then
    export DEBIAN_FRONTEND=noninteractive
    set -- apt-get -o DPkg::Lock::Timeout=120 install --yes --no-install-recommends --no-remove "$1"
    # A new machine has no lists of packages, or outdated ones.
    "$@" || { apt-get update && "$@"; }
  elif command -v dnf >/dev/null; then
    dnf install --assumeyes "$1"
  elif command -v zypper >/dev/null; then
    zypper --non-interactive install "$1"
  else
    echo 'the machine has neither apt-get, dnf nor zypper' && false
  fi
}

# with_status COMMAND...: meanwhile prints what the stopping node waits for.
with_status() {
  while sleep 1 >/dev/null; do echo "$status_mark$(property StatusText)"; done 2>/dev/null &
  code=0
  "$@" || code=$?
  kill $! 2>/dev/null || true
  return $code
}

# restart FOLDER...: installs everything, and restarts the node. If that fails, the machine is restored even if deploy is gone.
restart() {
  if [ ! -d "$previous" ]; then
    mkdir -m 700 "$next/previous"
    for path in $replaced; do
      mkdir -p "$next/previous${path%/*}"
      [ ! -e "$path" ] || cp -a "$path" "$next/previous$path"
    done
    [ "$(property ActiveState)" != active ] || : >"$next/previous/running"
    mv "$next/previous" "$previous"
  fi
  date +%s >"$previous/began"
  trap '[ $? = 0 ] || restore >&2' EXIT
  id $name >/dev/null 2>&1 || useradd --system --user-group --home-dir "$home" $name
  for folder; do
    if is_free "$folder" && ! (user=$name && as_user test -w "$folder"); then
      [ -d "$folder" ] || install -d -m 700 "$folder"
      chown -R $name: "$folder/"
    fi
  done
  if is_restricted && [ ! -e $profile ]; then
    put 644 "$next/profile" $profile
    apparmor_parser --replace --skip-cache $profile
  fi
  update
  put 755 "$next/$name" $own_program
  put 644 "$next/unit" $unit
  put 640 "$next/settings" "$settings"
  systemctl daemon-reload
  systemctl enable --quiet $name
  with_status systemctl restart $name 2>/dev/null
}

# Puts back what the machine had, and prints the last complaints of the failed node.
restore() {
  journalctl --sync 2>/dev/null || true
  # The journal often knows no unit for the last line of a process.
  log=$(journalctl --quiet --output=cat --since="@$(cat "$previous/began")" --identifier=$name 2>&1 |
    grep -E "WARN|ERROR|panicked|^$name:" | tail -n 3)
  [ -e "$previous/running" ] || systemctl stop $name || true
  [ -e "$previous$settings" ] || systemctl disable --quiet $name || true
  for path in $replaced; do
    rm -rf "$path"
    [ ! -e "$previous$path" ] || cp -a "$previous$path" "$path"
  done
  systemctl daemon-reload
  outcome='The machine has its earlier files again, and its node is stopped as before.'
  if [ -e "$previous/running" ]; then
    outcome='The machine has its earlier files again, and its node runs.'
    systemctl restart $name 2>/dev/null || outcome='The machine has its earlier files again, but its node does not start with them either.'
  fi
  finish
  printf '%s\n' "${log:-Its log has no warning or error.}" "$outcome"
}

# finish FILE...: deletes these files, which the settings no longer name, and the way back.
finish() {
  for file; do rm -f "$files/$file"; done
  rm -rf "$previous"
  discard
}

# Drains the node, and deletes its secrets. The program and the cache stay.
remove() {
  [ "$(property LoadState)" = not-found ] || with_status systemctl disable --quiet --now $name
  rm -rf "$settings" "$settings".* "$settings"~ "$files" $unit "$state"
  systemctl daemon-reload
}
