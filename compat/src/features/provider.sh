#!/bin/sh
# The provider of the pool `workers`. A machine is a file in /cloud that holds the request for its creation.
set -eu
test "$(cat /run/secrets/cloud-key)" = "key of the cloud"
request=$(cat)
field() { printf %s "$request" | sed -n "s/.*\"$1\": *\"\([^\"]*\)\".*/\1/p"; }

case $(field action) in
  create) printf %s "$request" >"/cloud/$(field machine)" ;;
  delete) rm -f "/cloud/$(field machine)" ;;
  list) printf '{"machines": [%s]}\n' "$(find /cloud -type f -printf '"%f"\n' | paste -sd,)" ;;
  *) exit 1 ;;
esac
