//! `examples/kafka` on three peers and a spare one: no acknowledged message is lost through a rolling update, a dead
//! machine and a volume move. A producer on the spare machine writes throughout.

use rialto_chaos::netns::{Lab, example};
use serde_json::Value;

use crate::replicas::{placement, spare_machine, wait_until_healthy};
use crate::slow::{rialto, wait_for};
use crate::{app_file, cluster_of, images};

const APP: &str = "events";
const PARTITIONS: usize = 3;
/// The number of further acknowledgements that shows that a partition accepts writes.
const PROGRESS: usize = 10;

/// Sends numbered messages with `acks=all`, and prints each acknowledgement as a line of JSON.
const PRODUCER: &str = "
name: client
services:
  producer:
    image: kafka
    command: >-
      /opt/kafka/bin/kafka-verifiable-producer.sh --bootstrap-server kafka:9092 --topic numbers
      --acks -1 --throughput 10 --repeating-keys 30
    networks: [events]
    deploy:
      placement: {constraints: [node.hostname == MACHINE]}
      restart_policy: {condition: none}
networks:
  events: {external: true, name: events_default}
";

/// A changed broker setting, which causes a rolling update.
const UPDATE: &str = "services: {kafka: {environment: {KAFKA_LOG_RETENTION_HOURS: 240}}}";

/// Runs one of Kafka's tools on the test's topic, in the container of `task`.
fn tool(lab: &Lab, at: usize, task: &str, name: &str, options: &str) -> Result<String, String> {
    let script = format!("/opt/kafka/bin/kafka-{name}.sh --bootstrap-server kafka:9092 --topic numbers {options}");
    rialto(lab, at, &["exec", task, "--", "sh", "-c", &script])
}

/// The offset and the value of each acknowledged message, by partition.
fn acknowledged(lab: &Lab, at: usize) -> [Vec<(usize, String)>; PARTITIONS] {
    let log = wait_for(lab, at, "client", "the producer's log", || rialto(lab, at, &["logs", "client.producer.1"]));
    let mut partitions: [Vec<(usize, String)>; PARTITIONS] = Default::default();
    for event in log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
        if event["name"] == "producer_send_success" {
            let number = |key: &str| event[key].as_u64().unwrap() as usize;
            partitions[number("partition")].push((number("offset"), event["value"].as_str().unwrap().to_owned()));
        }
    }
    partitions
}

/// Waits until every partition has acknowledged new messages.
fn wait_for_writes(lab: &Lab, at: usize) {
    let counts = || acknowledged(lab, at).map(|messages| messages.len());
    let before = counts();
    wait_for(lab, at, APP, "writes to every partition", || {
        let now = counts();
        let has_progressed = now.iter().zip(before).all(|(now, before)| *now >= before + PROGRESS);
        if has_progressed { Ok(()) } else { Err(format!("{now:?} messages, from {before:?}")) }
    });
}

/// Waits until every partition has `count` in-sync replicas. Returns the leader of the first partition.
fn wait_for_in_sync_replicas(lab: &Lab, at: usize, count: usize) -> usize {
    wait_for(lab, at, APP, "in-sync replicas", || {
        let table = tool(lab, at, "client.producer.1", "topics", "--describe")?;
        let column = |label: &str| -> Vec<&str> {
            table.split(['\t', '\n']).filter_map(|cell| cell.strip_prefix(label)).collect()
        };
        let sizes: Vec<usize> = column("Isr: ").iter().map(|brokers| brokers.split(',').count()).collect();
        let leader = column("Leader: ").first().and_then(|broker| broker.parse().ok());
        leader.filter(|_| sizes == [count; PARTITIONS]).ok_or(table)
    })
}

/// Reads the topic from its start, and checks that each acknowledged message is at its offset.
fn assert_nothing_is_lost(lab: &Lab, at: usize) {
    for (partition, messages) in acknowledged(lab, at).iter().enumerate() {
        let count = messages.iter().map(|(offset, _)| offset + 1).max().unwrap();
        let options = format!("--partition {partition} --offset earliest --max-messages {count} --timeout-ms 90000");
        let printed = tool(lab, at, "client.producer.1", "console-consumer", &options).unwrap();
        let stored: Vec<&str> = printed.lines().collect();
        for (offset, value) in messages {
            assert_eq!(stored.get(*offset), Some(&value.as_str()), "partition {partition}, offset {offset}");
        }
        eprintln!("partition {partition} has all {} acknowledged messages", messages.len());
    }
}

/// The random id that Kafka gave to a broker's log directory when it formatted the volume.
fn directory_id(lab: &Lab, at: usize, slot: usize) -> String {
    let task = format!("{APP}.kafka.{slot}");
    rialto(lab, at, &["exec", &task, "--", "grep", "^directory.id=", "/var/lib/kafka/data/meta.properties"]).unwrap()
}

#[test]
#[ignore = "builds an image from Kafka's Maven artifacts"]
fn no_acknowledged_message_is_lost_through_an_update_a_dead_machine_and_a_volume_move() {
    let Some(mut lab) = cluster_of(4, 4) else { return };
    if !images::import(&lab, &["kafka"]) {
        return;
    }
    let file = example("kafka/compose.yaml").display().to_string();
    rialto(&lab, 0, &["deploy", "--detach", "-f", &file]).unwrap();
    wait_until_healthy(&lab, 0, APP, 3);
    tool(&lab, 0, "events.kafka.1", "topics", &format!("--create --partitions {PARTITIONS}")).unwrap();

    let spare = spare_machine(&lab, APP);
    let spare_name = lab.machine(spare).name().to_owned();
    let producer = app_file(&lab, "producer", &PRODUCER.replace("MACHINE", &spare_name));
    rialto(&lab, spare, &["deploy", "-f", &producer.to_string_lossy()]).unwrap();
    wait_for_writes(&lab, spare);

    // The update replaces every task on its own machine.
    let before = placement(&lab, spare, APP);
    let update = app_file(&lab, "update", UPDATE);
    rialto(&lab, spare, &["deploy", "--timeout", "280s", "-f", &file, "-f", &update.to_string_lossy()]).unwrap();
    let leader = wait_for_in_sync_replicas(&lab, spare, 3);
    let after = placement(&lab, spare, APP);
    assert!(before.iter().zip(&after).all(|(old, new)| old.0 == new.0 && old.1 != new.1), "{before:?} {after:?}");
    wait_for_writes(&lab, spare);

    // The machine of a partition's leader dies.
    let dead = after[leader - 1].0;
    lab.die(dead).unwrap();
    wait_for_writes(&lab, spare);
    assert_ne!(wait_for_in_sync_replicas(&lab, spare, 2), leader);
    assert_nothing_is_lost(&lab, spare);
    lab.revive(dead).unwrap();
    let leader = wait_for_in_sync_replicas(&lab, spare, 3);
    wait_until_healthy(&lab, spare, APP, 3);

    // Kafka would also refill an empty volume, so only the directory's id shows that the data has moved.
    let id = directory_id(&lab, spare, leader);
    rialto(&lab, spare, &["volume", "move", &format!("{APP}/data-{leader}"), "--to", &spare_name]).unwrap();
    wait_until_healthy(&lab, spare, APP, 3);
    assert_eq!(placement(&lab, spare, APP)[leader - 1].0, spare);
    assert_eq!(directory_id(&lab, spare, leader), id);
    wait_for_in_sync_replicas(&lab, spare, 3);
    wait_for_writes(&lab, spare);
    assert_nothing_is_lost(&lab, spare);
}
