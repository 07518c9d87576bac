#!/bin/sh
# Appends the next number to a shared file once a second, and prints each line that the server has stored.
set -eu
trap exit TERM
exec 9>>/shared/numbers

while sleep 1; do
  # Taking the lock also refreshes this machine's cache of the file.
  flock 9
  last=$(tail -n 1 /shared/numbers)
  last=${last%% *}
  line="$((${last:-0} + 1)) $MACHINE $(date +%s)"
  echo "$line" >&9
  sync /shared/numbers
  flock -u 9
  echo "$line"
done
