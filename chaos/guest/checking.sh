# shellcheck shell=sh
# Runs and reports checks. The caller defines `give_up`, which ends the test, and sets `scratch` to a directory.
: "${scratch:?}"
# How long anything may take, in seconds.
patience=300

now() { cut -d . -f 1 /proc/uptime; }

# Usage: check NAME COMMAND...
# Ends the test if the command fails. A line of its output that begins with "figure: " is shown.
check() {
  name=$1 since=$(now)
  shift
  if "$@" >"$scratch/output" 2>&1; then
    printf 'ok      %3d s  %s%s\n' $(($(now) - since)) "$name" "$(sed -n 's/^figure: /: /p' "$scratch/output" | tail -n 1)"
    return
  fi
  echo "FAILED  $name"
  give_up
}

eventually() {
  deadline=$(($(now) + patience))
  until "$@" >"$scratch/tried" 2>&1; do
    [ "$(now)" -lt "$deadline" ] || { echo "not within $patience s: $*"; cat "$scratch/tried"; return 1; }
    sleep 3
  done
}
