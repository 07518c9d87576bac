#!/bin/sh
# The program of all tasks in the incidents. ROLE says what it does, and FAULT how it goes wrong.
trap 'exit 0' TERM
[ "$FAULT" != crash ] || exit 1

if [ "$ROLE" = migrate ] && [ "$FAULT" != hang ]; then
  touch "/migrated/$VERSION"
  exit
fi

# The witness counts these processes, and reads their variables.
sleep 86400 &

if [ "$ROLE" = web ]; then
  mkdir /tmp/www
  [ "$FAULT" = no-page ] || echo "v$VERSION" >/tmp/www/index.html
  busybox httpd -p "$LISTEN" -h /tmp/www || exit 1
fi

if [ "$FAULT" = late-crash ]; then
  sleep 2
  exit 1
fi
wait
