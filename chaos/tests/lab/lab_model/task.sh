#!/bin/sh
# The program of the model's tasks. It appends numbered records to its volumes, and reports to the journal.
#
# It holds a named pipe open while it lives. It writes a record for each line from that pipe, and one when it stops.
stopping=''
trap 'stopping=yes' TERM
read -r id </proc/sys/kernel/random/uuid
read -r build </build
read -r secret </run/secrets/key

# Sets `found` to the number of records in a file, or to -1 if they are not this task's, numbered from 1.
count() {
  found=0
  [ -e "$1" ] || return 0
  while read -r record; do
    found=$((found + 1))
    [ "$record" = "$SERVICE.$SLOT $found" ] || { found=-1 && return; }
  done <"$1"
}

write() {
  if [ -d /data ]; then
    # A large hole, which a backup must keep.
    [ -e /data/hole ] || truncate -s 64M /data/hole
    echo "$SERVICE.$SLOT $((data += 1))" >>/data/records
    # A mirror promises to keep only what was flushed.
    sync /data/hole /data/records /data || exit 1
  fi
  echo "$SERVICE.$SLOT $((cache += 1))" >>/cache/records
  echo "write $id $data $cache" >>/journal/lines
}

count /data/records && data=$found
count /cache/records && cache=$found
mkfifo "/journal/$id"
exec 3<>"/journal/$id"
echo "start $id $SERVICE $SLOT $RIALTO_MACHINE $build $VERSION $secret $data $cache" >>/journal/lines
until [ -n "$stopping" ]; do
  # The timeout covers a signal that arrives just before the call.
  # shellcheck disable=SC3045 # BusyBox has it.
  if read -r -t 1 _ <&3; then write; fi
done
write
