//! `examples/patroni` on three peers: Patroni fails over through Rialto's etcd API, and no acknowledged commit is lost.

use rialto_chaos::netns::{Lab, example, run_within};
use serde_json::Value;

use crate::slow::{SLOW, rialto, wait_for};
use crate::{images, live, three_voters};

const PASSWORD: &str = "superuser-secret";
/// libpq tries each host until it finds the primary.
const PRIMARY: &str = "host=db-1,db-2,db-3 target_session_attrs=read-write connect_timeout=3";

/// A client that runs in the replica on one machine.
struct Client<'a> {
    lab: &'a Lab,
    at: usize,
}

impl Client<'_> {
    fn exec(&self, command: &[&str]) -> Result<String, String> {
        let slot = (1..=3).find(|slot| machine_of(self.lab, self.at, *slot) == Some(self.at)).ok_or("no replica")?;
        let (password, task) = (format!("PGPASSWORD={PASSWORD}"), format!("pg.db.{slot}"));
        rialto(self.lab, self.at, &[&["exec", "-e", &password, &task, "--"], command].concat())
    }

    /// Repeats a statement until it prints `expected`.
    fn expect(&self, server: &str, sql: &str, expected: &str) {
        wait_for(self.lab, self.at, "pg", sql, || {
            match self.exec(&["psql", server, "-U", "postgres", "-Atqc", sql])? {
                printed if printed.trim() == expected => Ok(()),
                printed => Err(printed),
            }
        });
    }

    /// Inserts the next hundred numbers after `count`. A retry after a lost acknowledgement changes nothing.
    fn insert(&self, count: u32) {
        let sql =
            format!("insert into numbers select generate_series({count} + 1, {count} + 100) on conflict do nothing");
        self.expect(PRIMARY, &sql, "");
    }

    /// Waits until a server has exactly the numbers from 1 to `count`.
    fn has(&self, server: &str, count: u32) {
        self.expect(server, "select count(*), min(n), max(n) from numbers", &format!("{count}|1|{count}"));
    }

    /// Waits until Patroni lists running members with exactly these roles. Returns the leader's slot.
    fn leader(&self, roles: &[&str]) -> u32 {
        wait_for(self.lab, self.at, "pg", "the roles", || {
            let printed = self.exec(&["patronictl", "list", "--format", "json"])?;
            let mut members: Vec<Value> = serde_json::from_str(&printed).map_err(|_| printed.clone())?;
            members.sort_by_key(|member| member["Role"].to_string());
            let runs = |(member, role): (&Value, &&str)| member["Role"] == *role && member["State"] == "running";
            if members.len() != roles.len() || !members.iter().zip(roles).all(runs) {
                return Err(printed);
            }
            members[0]["Member"].as_str().and_then(|name| name.strip_prefix("db-")?.parse().ok()).ok_or(printed)
        })
    }
}

fn machine_of(lab: &Lab, at: usize, slot: u32) -> Option<usize> {
    let rows = lab.machine(at).ps().ok()?;
    let row = live(&rows, "pg").into_iter().find(|row| row.slot == slot.to_string())?;
    lab.index_of(row.machine.as_ref()?)
}

#[test]
#[ignore = "builds an image from Debian's packages"]
fn a_standby_takes_over_when_the_machine_of_the_primary_dies() {
    const ALL: [&str; 3] = ["Leader", "Replica", "Sync Standby"];
    let Some(mut lab) = three_voters("127.0.0.1") else { return };
    if !images::import(&lab, &["patroni"]) {
        return;
    }
    let file = example("patroni/compose.yaml");
    let mut deploy = lab.machine(0).cli_command(&["deploy", "--detach", "-f", &file.to_string_lossy()]);
    deploy.env("PGPASSWORD", PASSWORD).env("REPLICATION_PASSWORD", "replication-secret");
    run_within(&mut deploy, SLOW).unwrap().ok().unwrap();
    let client = Client { lab: &lab, at: 0 };
    let old = client.leader(&ALL);
    client.expect(PRIMARY, "create table if not exists numbers (n int primary key)", "");
    client.insert(0);

    // The leader key is in the lock group's store.
    let mut get = lab.machine(0).inside("etcdctl");
    get.env("ETCDCTL_API", "3").args(["get", "--print-value-only", "/service/pg/leader"]);
    assert_eq!(run_within(&mut get, SLOW).unwrap().stdout.trim(), format!("db-{old}"));

    let dead = machine_of(&lab, 0, old).unwrap();
    let at = (dead + 1) % 3;
    lab.die(dead).unwrap();
    let client = Client { lab: &lab, at };
    assert_ne!(client.leader(&["Leader", "Sync Standby"]), old);
    client.has(PRIMARY, 100);
    client.insert(100);

    // The old primary returns to its volume, and follows the new one.
    lab.revive(dead).unwrap();
    let client = Client { lab: &lab, at };
    assert_ne!(client.leader(&ALL), old);
    client.has(&format!("host=db-{old} target_session_attrs=standby"), 200);

    rialto(&lab, at, &["restart", "--timeout", "280s", "pg.db"]).unwrap();
    client.leader(&ALL);
    client.insert(200);
    for slot in 1..=3 {
        client.has(&format!("host=db-{slot}"), 300);
    }
}
