#!/usr/bin/env bash
# Builds the Spark plugin with warnings as errors, and runs its tests against a fake peer. It needs javac and Maven.
# Usage: sdk/spark/test.sh CACHE    CACHE is a directory for the jars of Spark
set -euo pipefail

(($# == 1)) || { echo "usage: $0 CACHE" >&2; exit 2; }
here=$(dirname "$(realpath "$0")")
cache=$(realpath -m "$1")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# These runs are too short for the optimising compiler to pay off.
export JAVA_TOOL_OPTIONS="${JAVA_TOOL_OPTIONS-} -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Djava.io.tmpdir=$work"

if ! cmp -s "$here/tests/pom.xml" "$cache/ready"; then
  rm -rf "$cache/jars" "$cache/ready"
  mvn --batch-mode --quiet --file "$here/tests/pom.xml" dependency:copy-dependencies \
    -DoutputDirectory="$cache/jars" -DmarkersDirectory="$work/markers"
  cp "$here/tests/pom.xml" "$cache/ready"
fi

JDK_JAVAC_OPTIONS=-Werror "$here/build.sh" "$work/plugin.jar" "$cache/jars"
classpath="$work/plugin.jar:$cache/jars/*"
javac --release 17 -proc:none -Werror -Xlint:all,-path,-classfile -classpath "$classpath" -d "$work/classes" \
  "$here"/tests/rialto/spark/*.java
mapfile -t tests < <(find "$here/tests" -name '*Test.java' -printf '%P\n' | sed 's/\.java$//; s|/|.|g' | sort)
# The plugin takes its default settings from these variables.
unset "${!RIALTO_@}"
SPARK_LOCAL_IP=127.0.0.1 timeout 20m java -classpath "$work/classes:$here/tests:$classpath" \
  org.junit.runner.JUnitCore "${tests[@]}"
