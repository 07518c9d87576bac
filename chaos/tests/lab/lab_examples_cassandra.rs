//! `examples/cassandra` on three peers and a spare one: the nodes join in order, quorum reads and writes continue while a
//! machine is dead, and a fourth node receives its share of the data.

use std::collections::BTreeSet;
use std::ops::Range;

use rialto_chaos::netns::{Lab, example};

use crate::replicas::{placement, spare_machine, wait_until_healthy};
use crate::slow::{rialto, wait_for};
use crate::{cluster_of, images, live};

const APP: &str = "ring";
const SCHEMA: &str = "
    CREATE KEYSPACE IF NOT EXISTS shop WITH replication = {'class': 'NetworkTopologyStrategy', 'replication_factor': 3};
    CREATE TABLE IF NOT EXISTS shop.items (id int PRIMARY KEY, name text);";

/// Runs a command in a replica.
fn exec(lab: &Lab, at: usize, slot: usize, command: &[&str]) -> Result<String, String> {
    rialto(lab, at, &[&["exec", &format!("{APP}.db.{slot}"), "--"], command].concat())
}

/// Runs statements with a replica as their coordinator, until they all succeed. They must be safe to repeat.
fn cql(lab: &Lab, at: usize, slot: usize, statements: &str) -> String {
    let command = ["cqlsh", "--request-timeout", "60", "-e", statements];
    wait_for(lab, at, APP, "the CQL statements", || exec(lab, at, slot, &command))
}

fn write(lab: &Lab, at: usize, slot: usize, ids: Range<u32>) {
    let inserts: String =
        ids.map(|id| format!("INSERT INTO shop.items (id, name) VALUES ({id}, 'item-{id}');")).collect();
    cql(lab, at, slot, &format!("CONSISTENCY QUORUM; {inserts}"));
}

/// Checks that the table has exactly the rows `ids`.
fn assert_rows(lab: &Lab, at: usize, slot: usize, consistency: &str, ids: Range<u32>) {
    let printed = cql(lab, at, slot, &format!("CONSISTENCY {consistency}; PAGING OFF; SELECT JSON * FROM shop.items;"));
    let rows: BTreeSet<String> =
        printed.lines().map(str::trim).filter(|line| line.starts_with('{')).map(String::from).collect();
    assert_eq!(rows, ids.map(|id| format!(r#"{{"id": {id}, "name": "item-{id}"}}"#)).collect());
}

/// Waits until a replica reports `up` nodes as up and `down` nodes as down. Returns the addresses of all of them.
fn wait_for_ring(lab: &Lab, at: usize, slot: usize, up: usize, down: usize) -> BTreeSet<String> {
    wait_for(lab, at, APP, "the ring", || {
        let status = exec(lab, at, slot, &["nodetool", "status"])?;
        let nodes = |state: &str| -> Vec<String> {
            let rows = status.lines().filter_map(|line| line.strip_prefix(state));
            rows.filter_map(|row| row.split_whitespace().next()).map(String::from).collect()
        };
        match (nodes("UN "), nodes("DN ")) {
            (live, dead) if live.len() == up && dead.len() == down => Ok(live.into_iter().chain(dead).collect()),
            _ => Err(status),
        }
    })
}

/// Waits until a slot is healthy, and checks that no later slot is placed before that.
fn wait_for_turn(lab: &Lab, slot: usize) {
    wait_for(lab, 0, APP, &format!("replica {slot}"), || {
        let rows = lab.machine(0).ps().map_err(|error| error.to_string())?;
        let rows = live(&rows, APP);
        let number = |slot: &str| slot.parse::<usize>().unwrap();
        if rows.iter().any(|row| number(&row.slot) == slot && row.health.as_deref() == Some("healthy")) {
            return Ok(());
        }
        assert!(rows.iter().all(|row| number(&row.slot) <= slot || row.machine.is_none()), "{rows:?}");
        Err("it is not healthy".into())
    });
}

#[test]
#[ignore = "builds an image from Cassandra's Maven artifacts"]
fn the_ring_forms_in_order_survives_a_dead_machine_and_grows() {
    let Some(mut lab) = cluster_of(4, 4) else { return };
    if !images::import(&lab, &["cassandra"]) {
        return;
    }
    rialto(&lab, 0, &["deploy", "--detach", "-f", &example("cassandra/compose.yaml").to_string_lossy()]).unwrap();
    for slot in 1..=3 {
        wait_for_turn(&lab, slot);
    }
    let spare = spare_machine(&lab, APP);
    let addresses = wait_for_ring(&lab, spare, 1, 3, 0);
    cql(&lab, spare, 1, SCHEMA);
    write(&lab, spare, 1, 0..100);

    // The machine of the first seed dies.
    let dead = placement(&lab, spare, APP)[0].0;
    lab.die(dead).unwrap();
    write(&lab, spare, 2, 100..200);
    wait_for_ring(&lab, spare, 3, 2, 1);
    assert_rows(&lab, spare, 3, "QUORUM", 0..200);

    // The node returns in a new task, under its old address.
    lab.revive(dead).unwrap();
    for slot in [3, 2, 1] {
        assert_eq!(wait_for_ring(&lab, spare, slot, 3, 0), addresses);
    }
    wait_until_healthy(&lab, spare, APP, 3);
    assert_rows(&lab, spare, 1, "ALL", 0..200);

    // No client writes to the fourth node, so its SSTables can come only from the other nodes.
    rialto(&lab, spare, &["scale", "ring.db=4"]).unwrap();
    wait_until_healthy(&lab, spare, APP, 4);
    assert!(wait_for_ring(&lab, spare, 4, 4, 0).is_superset(&addresses));
    exec(&lab, spare, 4, &["sh", "-c", "ls /var/lib/cassandra/data/shop/items-*/*-Data.db"]).unwrap();
    assert_rows(&lab, spare, 4, "QUORUM", 0..200);
}
