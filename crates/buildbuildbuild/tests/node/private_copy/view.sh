# Prints all that programs can tell about the inputs in the working directory, apart from what
# differs between any two copies: owners, inode numbers and times of change.
# With a file as the argument, it waits halfway until the number in that file has grown by two.
# shellcheck shell=sh
set -eu
umask 022
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
export HOME="$scratch" TZ=UTC
identities() { find . -printf '%p %D %i %n %C@\n'; }
pack() { tar --create --numeric-owner --owner=0 --group=0 "$@" >"$scratch/tar" && cksum <"$scratch/tar"; }

echo '== before any listing'
changed=$(stat -c %z .)
stat -c '%n %h %s %b %a %Y' src/text
identities >"$scratch/before"
echo '== listings, in their order'
find . -type d -printf '%p %m %T@ %b\n' -o -printf '%p %y %m %T@ %s %b %n %l\n'
echo '== devices and inodes'
find . -exec stat -c %d {} + | sort -u | wc -l
find . -exec stat -c %i {} + | sort -u | wc -l
# This takes the numbers of files from the listings.
find . -printf '%i\n' >"$scratch/listed"
find . -exec stat -c %i {} + | cmp - "$scratch/listed"
echo '== tools that read'
du -xk .
find . -xdev | wc -l
pack --one-file-system --sparse .
zip -qrXy -0 "$scratch/zip.zip" src && cksum <"$scratch/zip.zip"
cp -ax src "$scratch/cp" && pack --sort=name -C "$scratch/cp" .
rsync -aHx src/ "$scratch/rsync" && pack --sort=name -C "$scratch/rsync" .
export GIT_DIR="$scratch/git" GIT_WORK_TREE=src
git init -q --template= && git add -A && git write-tree

echo '== after other actions'
if [ $# = 1 ]; then
  goal=$(($(cat "$1") + 2))
  until [ "$(cat "$1")" -ge $goal ]; do sleep 0.05; done
fi
identities | diff "$scratch/before" -
[ "$(stat -c %z .)" = "$changed" ]
git diff-files --exit-code

echo '== tools that write'
gzip -n src/text && cksum src/text.gz
echo more >>src/twin && chmod 600 src/twin && ln src/twin linked && mv src/twin renamed
# Not their inode numbers, which differ in an overlay once the input is renamed (docs/reference/inputs.md).
echo both >>linked && stat -c '%h %a %s' linked renamed && cat renamed
rename() { perl -e 'rename $ARGV[0], $ARGV[1] or die "$ARGV[0]: $!\n"' "$@"; }
rename rig.out old && mkdir new && rename new rig.out
mv src/deep moved && pack --sort=name moved/er
rm -r src && LC_ALL=C ls -A
