#!/bin/bash
# A persistent worker that speaks JSON. Its one argument is a file, into which it writes how many requests it has had.
if [ "$1" != --persistent_worker ]; then
  echo plain >"$(<"${1#@}")"
  exit
fi
count=0
while read -r request; do
  [[ $request =~ ^\{.*\"arguments\":\[\"([^\"]*) ]] || exit 1
  echo "$((count += 1)) in $(</etc/os-release)" >"${BASH_REMATCH[1]}"
  echo '{}'
done
