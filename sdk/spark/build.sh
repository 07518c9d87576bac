#!/usr/bin/env bash
# Builds the Spark plugin with javac 17 or later, against the jars of a Spark 4 installation.
# Usage: sdk/spark/build.sh OUTPUT.jar [JARS]    JARS defaults to $SPARK_HOME/jars, or else to those of pyspark
set -euo pipefail

fail() { echo "build: $1" >&2; exit 1; }

(($# == 1 || $# == 2)) || fail "usage: $0 OUTPUT.jar [JARS]"
here=$(dirname "$(realpath "$0")")
jars=${2:-${SPARK_HOME:+$SPARK_HOME/jars}}
if [[ -z $jars ]]; then
  jars=$(python3 -c 'import pyspark; print(pyspark.__path__[0] + "/jars")' 2>/dev/null) ||
    fail "cannot find Spark; set SPARK_HOME, or run pip install pyspark"
fi
compgen -G "$jars/spark-core_2.13-4.*.jar" >/dev/null || fail "$jars does not hold the jars of Spark 4"

classes=$(mktemp -d)
trap 'rm -rf "$classes"' EXIT
javac --release 17 -proc:none -Xlint:all,-path,-classfile -classpath "$jars/*" -d "$classes" "$here"/src/rialto/spark/*.java
jar --create --file "$1" -C "$classes" . -C "$here/resources" .
