# shellcheck shell=bash
# Predicates for 'check'. Each returns 0 for true, 1 for false, and 2 if it could not look: a file is missing, or a value is empty
# because the command that was to print it failed. So neither a predicate nor its negation passes by accident.

is_false() { echo "    $1" && return 1; }
cannot_tell() { echo "    $1" && return 2; }

# equal GOT WANT. To expect nothing, use prints_nothing or silent_on.
equal() {
  [ -n "$1" ] && [ -n "$2" ] || { cannot_tell "got '$1', want '$2': a value is empty"; return; }
  [ "$1" = "$2" ] || is_false "got '$1', want '$2'"
}
at_least() {
  are_numbers "$1" "$2" || return
  [ "$1" -ge "$2" ] || is_false "got $1, want at least $2"
}
below() {
  are_numbers "$1" "$2" || return
  [ "$1" -lt "$2" ] || is_false "got $1, want less than $2"
}
are_numbers() { [[ $1 =~ ^-?[0-9]+$ && $2 =~ ^-?[0-9]+$ ]] || cannot_tell "'$1' and '$2' are not both numbers"; }

# says FILE TEXT, and says_like FILE PATTERN.
says() { searches -F "$@"; }
says_like() { searches -E "$@"; }
searches() {
  grep -aq "$1" -- "$3" "$2"
  case $? in
    0) ;;
    1) is_false "'$3' is not in $2" ;;
    *) cannot_tell "cannot search $2" ;;
  esac
}
# reports FILE 'WHAT: VALUE': the file has this line. If not, prints the values that it has for WHAT.
reports() {
  searches -xF "$@" >/dev/null || equal "$(grep -aF -- "${2%: *}: " "$1")" "$2"
}
# silent_on FILE TEXT: the file has something to say, but not this.
silent_on() {
  [ -s "$1" ] || { cannot_tell "$1 is missing or empty"; return; }
  not says "$@" >/dev/null || is_false "'$2' is in $1"
}
# same_files ONE OTHER: both have the same content, and there is some.
same_files() {
  [ -p "$1" ] || [ -s "$1" ] || { cannot_tell "$1 is missing or empty"; return; }
  cmp -s "$1" "$2" && return
  diff "$1" "$2" | head -n 20 | sed 's/^/    /'
  [ -e "$2" ] || return 2
  return 1
}

# exits CODE COMMAND...
exits() {
  "${@:2}"
  equal $? "$1"
}
# not PREDICATE...: the predicate is false. Any other failure, such as an unknown command or grep's missing file, is not 'false'.
not() {
  local code
  "$@" >/dev/null
  code=$?
  [ $code != 0 ] || return 1
  [ $code = 1 ] || cannot_tell "'$1' failed with $code"
}
# prints_nothing COMMAND...: the command succeeds without output.
prints_nothing() {
  local output
  output=$("$@") || { cannot_tell "'$1' failed"; return; }
  [ -z "$output" ] || is_false "'$1' printed: $output"
}
