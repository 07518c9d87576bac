# shellcheck shell=bash
# Assertions and the work directory of the scripts that test installation.

name=package/${0##*/}
project=$(realpath "$(dirname "$0")/../..")
target=$(realpath -m "${CARGO_TARGET_DIR:-$project/target}")
mkdir -p "$target/package"
work=$(mktemp -d "$target/package/work.XXXXXX")

# A script that starts processes redefines this function.
clean_up() { :; }
trap 'clean_up "$?"; rm -rf --one-file-system "$work"' EXIT
trap 'exit 130' INT TERM

step() { echo "$name: $*"; }

fail() {
  echo "$name: FAILED: $*" >&2
  exit 1
}

# Usage: expect PATTERN COMMAND...
# The command must succeed, and its output must match the glob pattern.
expect() {
  local pattern=$1 output
  shift
  output=$("$@" 2>&1) || fail "'$*' exited with $?: $output"
  # shellcheck disable=SC2053
  [[ $output = $pattern ]] || fail "'$*' printed '$output' instead of '$pattern'"
}

# Usage: commands_of PAGE HEADING
# Prints the first `sh` block below a heading of a page in docs.
commands_of() {
  awk -v heading="$2" '$0 == heading { below = 1 } inside && /^```/ { exit } inside { print } below && /^```sh/ { inside = 1 }' \
    "$project/docs/$1" | grep . || fail "docs/$1 has no commands below '$2'"
}

# Usage: eventually PATTERN COMMAND...
# Repeats `expect` until it holds, for at most two minutes.
eventually() {
  local deadline=$((SECONDS + 120))
  while ((SECONDS < deadline)); do
    if (expect "$@") 2>/dev/null; then return 0; fi
    sleep 0.5
  done
  expect "$@"
}
