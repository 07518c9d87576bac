# Kafka from its Maven artifacts, with the paths and the user of the public image `apache/kafka`.
# shellcheck shell=bash disable=SC2034,SC2154

maven_jars "$root/opt/kafka/libs"
mkdir -p "$root/opt/kafka/bin"
cp "$recipe/kafka-start" "$recipe/kafka-run-class.sh" "$root/opt/kafka/bin/"

# The Maven artifacts contain the tools' classes, but not their scripts.
for tool in topics:TopicCommand console-producer:ConsoleProducer console-consumer:consumer.ConsoleConsumer \
  verifiable-producer:VerifiableProducer metadata-quorum:MetadataQuorumCommand; do
  printf '#!/bin/sh\nexec /opt/kafka/bin/kafka-run-class.sh org.apache.kafka.tools.%s "$@"\n' "${tool#*:}" \
    >"$root/opt/kafka/bin/kafka-${tool%:*}.sh"
done
chmod 755 "$root"/opt/kafka/bin/*

chroot "$root" useradd --uid 1000 appuser
chroot "$root" install -d -o appuser -g appuser /opt/kafka/config /var/lib/kafka/data
config=(--config.cmd /opt/kafka/bin/kafka-start --config.user appuser --config.exposedports 9092/tcp
  --config.volume /var/lib/kafka/data --config.env PATH=/usr/local/bin:/usr/bin:/bin)
