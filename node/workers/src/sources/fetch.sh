#!/bin/sh
# Prints nothing if BRANCH of REPO is at the commit KNOWN. Otherwise prints a line with the branch's commit, a line with
# its subject, and DIRECTORY as a tar archive. Exits with 3 if the commit has no such directory.
set -eu

fail() {
  echo "$1" >&2
  exit 1
}

# Runs git for at most $1 seconds.
remote() {
  limit=$1
  shift
  timeout -k 2 "$limit" git "$@" && return
  case $? in
    124) fail "git did not finish within $limit s" ;;
    *) exit 1 ;;
  esac
}

command -v git >/dev/null || fail "git is not installed; install it on every machine"
umask 077
HOME=$(mktemp -d)
trap 'rm -rf "$HOME"' EXIT
trap 'exit 1' HUP PIPE TERM
cd "$HOME"
export HOME LC_ALL=C GIT_ALLOW_PROTOCOL=http:https:ssh:git GIT_CONFIG_NOSYSTEM=1 GIT_TERMINAL_PROMPT=0

if [ -n "${CA-}" ]; then
  printf '%s\n' "$CA" >ca.pem
  export GIT_SSL_CAINFO="$HOME/ca.pem" GIT_SSL_CAPATH="$HOME"
fi
if [ -n "${SSH_KEY-}" ]; then
  printf '%s\n' "$SSH_KEY" >key
  printf '%s\n' "$SSH_HOSTS" >hosts
  export GIT_SSH_COMMAND="ssh -F /dev/null -i $HOME/key -o IdentitiesOnly=yes -o BatchMode=yes \
    -o StrictHostKeyChecking=yes -o UserKnownHostsFile=$HOME/hosts"
fi
if [ -n "${HTTP_TOKEN-}" ]; then
  # Only the repository's own server gets the token, also after a redirect.
  server=${REPO#*://}
  export GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0="credential.${REPO%%://*}://${server%%/*}.helper"
  export GIT_CONFIG_VALUE_0="!f() { printf 'username=%s\\npassword=%s\\n' \"\$HTTP_USER\" \"\$HTTP_TOKEN\"; }; f"
fi

remote 30 ls-remote --heads -- "$REPO" "refs/heads/$BRANCH" >heads
[ -s heads ] || fail "the repository has no branch $BRANCH"
if grep -qxF "$(printf '%s\trefs/heads/%s' "$KNOWN" "$BRANCH")" heads; then
  exit 0
fi
remote 120 clone --quiet --bare --template= --depth 1 --no-tags --branch "$BRANCH" -- "$REPO" repo
cd repo
commit=$(git rev-parse --verify "refs/heads/$BRANCH")
echo "$commit"
git log -1 --format=%s "$commit" | cut -b 1-1000
[ "$(git cat-file -t "$commit:$DIRECTORY")" = tree ] || exit 3
git archive --format=tar "$commit:$DIRECTORY"
