#!/bin/sh
# Runs a Java class with Kafka's libraries. The default JVM options favour a quick start over throughput.
# shellcheck disable=SC2086 # Each variable holds several words.
exec java ${KAFKA_HEAP_OPTS:--Xmx256m} ${KAFKA_JVM_PERFORMANCE_OPTS:--XX:TieredStopAtLevel=1 -XX:+UseSerialGC} \
  -Dorg.slf4j.simpleLogger.defaultLogLevel="${LOG_LEVEL:-warn}" -Dorg.slf4j.simpleLogger.showDateTime=true \
  ${KAFKA_OPTS:-} -cp '/opt/kafka/libs/*' "$@"
