#!/bin/sh
# Reads DIRECTORY of a commit of REPO. The commit stays in the directory CLONE. The first argument names the step:
#   tags          prints the output of ls-remote for the tags that start with the pattern TAG
#   poll          prints nothing if the commit is KNOWN, and otherwise a line with its ID, a line with its subject, the
#                 output of ls-tree, and the paths of the LFS pointers
#   files PATH…   prints these paths of the commit KNOWN as a tar archive
#   context       prints a tar archive of the index entries in its input
set -eu

fail() {
  echo "$1" >&2
  exit 1
}

# Runs git for at most $1 seconds. Its errors go to a file.
attempt() {
  limit=$1
  shift
  timeout -k 2 "$limit" git "$@" 2>errors && return
  [ $? != 124 ] || echo "git did not finish within $limit s" >>errors
  return 1
}

# Stops using the proxy if the server answers without it. A proxy that was set up for image pulls often does not reach the
# local network.
bypass_proxy() {
  case $REPO in http://* | https://*) ;; *) return 1 ;; esac
  [ -n "${HTTP_PROXY-}${HTTPS_PROXY-}${ALL_PROXY-}" ] && [ "${NO_PROXY-}" != '*' ] || return 1
  NO_PROXY='*' no_proxy='*' timeout -k 2 5 git ls-remote -- "$REPO" HEAD >/dev/null 2>&1 || return 1
  export NO_PROXY='*' no_proxy='*'
}

remote() {
  attempt "$@" || { bypass_proxy && attempt "$@"; } || fail "$(cat errors)"
}

command -v git >/dev/null || fail "git is not installed; install it on every machine"
umask 077
HOME=$(mktemp -d)
trap 'rm -rf "$HOME"' EXIT
trap 'exit 1' HUP PIPE TERM
cd "$HOME"
export HOME LC_ALL=C GIT_ALLOW_PROTOCOL=http:https:ssh:git GIT_CONFIG_NOSYSTEM=1 GIT_TERMINAL_PROMPT=0
[ -z "${DIRECT-}" ] || export NO_PROXY='*' no_proxy='*'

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

# Sets `commit`, and `ref` to what must be fetched for it.
locate() {
  if [ -n "$COMMIT" ]; then
    commit=$COMMIT ref=$COMMIT
    return
  fi
  if [ -n "$TAG" ]; then
    ref=refs/tags/$TAG
    remote 30 ls-remote --tags -- "$REPO" "$ref" "$ref^{}" >refs
  else
    ref=refs/heads/$BRANCH
    remote 30 ls-remote --heads -- "$REPO" "$ref" >refs
  fi
  commit=
  while read -r id name; do
    case $name in
      "$ref^{}") commit=$id ;;
      "$ref") commit=${commit:-$id} ;;
    esac
  done <refs
  [ -z "$commit" ] || return 0
  [ -z "$TAG" ] || fail "the repository has no tag $TAG"

  remote 30 ls-remote --symref -- "$REPO" HEAD >refs
  default=$(sed -n 's|^ref: refs/heads/\(.*\)[[:space:]]HEAD$|\1|p' refs | head -n 1 | cut -b 1-100)
  [ -n "$default" ] || fail "the repository has no branch $BRANCH"
  fail "the repository has no branch $BRANCH; its default branch is $default, so try --branch $default"
}

fetch() {
  if [ ${#commit} = 64 ]; then format=sha256; else format=sha1; fi
  git init --quiet --bare --template= --object-format=$format repo
  remote 600 -C repo -c fetch.unpackLimit=1 -c gc.auto=0 fetch --quiet --depth 1 --no-tags -- "$REPO" "$ref"
  commit=$(git -C repo rev-parse --verify "FETCH_HEAD^{commit}")
  mv repo "$CLONE"
}

step=$1
shift
if [ "$step" = tags ]; then
  remote 30 ls-remote --tags -- "$REPO" "refs/tags/$TAG*"
  exit
elif [ "$step" = poll ]; then
  locate
  [ "$commit" != "$KNOWN" ] || exit 0
  fetch
elif [ ! -d "$CLONE" ]; then
  # The task that has polled is gone.
  locate
  fetch
  [ "$commit" = "$KNOWN" ] || fail "the repository has a newer commit"
fi
cd "$CLONE"
case $step in
  poll)
    echo "$commit"
    git log -1 --format=%s "$commit" | cut -b 1-1000
    [ "$(git cat-file -t "$commit:$DIRECTORY")" = tree ] || exit 0
    git ls-tree -r -l -z "$commit:$DIRECTORY"
    if git grep -q filter=lfs "$commit" -- '*.gitattributes'; then
      printf '\0'
      git grep -Ilz '^version https://git-lfs.github.com/spec/' "$(git rev-parse "$commit:$DIRECTORY")" || [ $? = 1 ]
    fi
    ;;
  files) git --literal-pathspecs archive --format=tar "$KNOWN:$DIRECTORY" -- "$@" ;;
  context)
    # A build sees the files as a clone has them.
    mkdir -p info
    echo '* -export-ignore -export-subst' >info/attributes
    export GIT_INDEX_FILE="$HOME/index"
    git update-index -z --index-info
    tree=$(git write-tree)
    git -c tar.umask=022 archive --format=tar "$tree"
    ;;
esac
