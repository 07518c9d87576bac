//! `examples/hadoop` on three peers: MapReduce on YARN counts the words of files in HDFS, before and after a DataNode's
//! machine dies.

use std::net::SocketAddr;

use rialto_chaos::netns::{Lab, example};
use serde_json::Value;

use crate::slow::{rialto, wait_for};
use crate::word_count::{TEXTS, assert_counts, machine_of};
use crate::{images, three};

/// The published port of a server, and the name of its metrics.
type Metrics = (u16, &'static str);
const HDFS: Metrics = (9870, "NameNode,name=FSNamesystem");
const YARN: Metrics = (8088, "ResourceManager,name=ClusterMetrics");

fn wait_for_metrics(lab: &Lab, at: usize, (port, name): Metrics, expected: &[(&str, u64)]) {
    let machine = lab.machine(at);
    let (address, path) = (SocketAddr::from((machine.address(), port)), format!("/jmx?qry=Hadoop:service={name}"));
    wait_for(lab, at, "hadoop", &format!("{expected:?}"), || {
        let body = machine.fetch(address, &path).map_err(|error| error.to_string())?;
        let found: Value = serde_json::from_str(&body).map_err(|error| error.to_string())?;
        if expected.iter().all(|(metric, value)| found["beans"][0][*metric] == *value) { Ok(()) } else { Err(body) }
    });
}

/// Waits until exactly `count` DataNodes and NodeManagers are alive, and every block has all its copies.
fn wait_for_workers(lab: &Lab, at: usize, count: u64) {
    wait_for_metrics(lab, at, HDFS, &[("NumLiveDataNodes", count), ("UnderReplicatedBlocks", 0), ("MissingBlocks", 0)]);
    wait_for_metrics(lab, at, YARN, &[("NumActiveNMs", count)]);
}

fn shell(lab: &Lab, at: usize, task: &str, script: &str) -> String {
    rialto(lab, at, &["exec", task, "--", "sh", "-ec", script]).unwrap()
}

/// Runs the job over `/input`, and compares its result with the words of `text`.
fn count_words(lab: &Lab, at: usize, output: &str, text: &str) {
    let log = shell(lab, at, "hadoop.namenode.1", &format!("hadoop jar wordcount.jar /input {output} 2>&1"));
    // Without YARN, the client would run the job in its own process.
    assert!(log.contains("Submitted application"), "{log}");
    let printed = shell(lab, at, "hadoop.namenode.1", &format!("hdfs dfs -cat {output}/part-r-00000"));
    assert_counts(&printed, text.split_ascii_whitespace());
}

#[test]
#[ignore = "builds an image from Maven Central and starts eight servers"]
fn hadoop_counts_words_before_and_after_a_datanode_dies() {
    let Some(mut lab) = three() else { return };
    if !images::import(&lab, &["hadoop"]) {
        return;
    }
    rialto(&lab, 0, &["deploy", "--timeout", "280s", "-f", &example("hadoop/compose.yaml").to_string_lossy()]).unwrap();
    wait_for_workers(&lab, 0, 3);

    let masters = ["hadoop.namenode.1", "hadoop.resourcemanager.1"].map(|task| machine_of(&lab, 0, task));
    let mut datanodes = (1..=3).map(|slot| format!("hadoop.datanode.{slot}"));
    let victim = datanodes.find(|task| !masters.contains(&machine_of(&lab, 0, task))).unwrap();
    let (dead, at) = (machine_of(&lab, 0, &victim), masters[0]);

    // HDFS stores the first copy of a block on the writer's own DataNode, so the victim holds both files.
    let files = format!("{TEXTS}/Apache-2.0 {TEXTS}/GPL-3");
    let text = shell(&lab, at, &victim, &format!("hdfs dfs -mkdir /input; hdfs dfs -put {files} /input; cat {files}"));
    let blocks = shell(&lab, at, &victim, "find /data/blocks -name 'blk_*.meta'");
    assert_eq!(blocks.lines().count(), 2, "{blocks}");
    count_words(&lab, at, "/before", &text);

    lab.die(dead).unwrap();
    wait_for_workers(&lab, at, 2);
    count_words(&lab, at, "/during", &text);

    lab.revive(dead).unwrap();
    wait_for_workers(&lab, at, 3);

    // The new NameNode has another address. It reads the file names from its volume, and the DataNodes register again.
    rialto(&lab, at, &["restart", "--timeout", "280s", "hadoop.namenode"]).unwrap();
    wait_for_workers(&lab, at, 3);
    let printed = shell(&lab, at, &victim, "hdfs dfsadmin -safemode wait >&2; hdfs dfs -cat /during/part-r-00000");
    assert_counts(&printed, text.split_ascii_whitespace());
}
