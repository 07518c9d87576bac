//! `examples/storm` on three peers: a topology counts every word exactly once, through the death of a supervisor's
//! machine and the restart of another supervisor.

use rialto_chaos::netns::{Lab, example};

use crate::slow::{rialto, wait_for};
use crate::word_count::{TEXTS, assert_counts, machine_of};
use crate::{images, three};

const NIMBUS: &str = "storm.nimbus.1";

fn client(lab: &Lab, at: usize, arguments: &[&str]) -> Result<String, String> {
    rialto(lab, at, &[&["exec", NIMBUS, "--", "storm", "jar", "wordcount.jar", "WordCount"], arguments].concat())
}

/// Sends a file through the topology and appends it to `text`. Compares the totals with the words of `text`.
fn add(lab: &Lab, at: usize, file: &str, text: &mut String) {
    let path = format!("{TEXTS}/{file}");
    text.push_str(&rialto(lab, at, &["exec", NIMBUS, "--", "cat", &path]).unwrap().to_lowercase());
    let printed = client(lab, at, &["add", &path]).unwrap();
    assert_counts(&printed, text.split(|letter: char| !letter.is_ascii_lowercase()));
}

/// Waits until exactly two of the supervisors run a worker, and returns those two.
fn two_workers<'a>(lab: &Lab, at: usize, supervisors: &[&'a str]) -> Vec<&'a str> {
    let has_worker =
        |task: &&str| rialto(lab, at, &["exec", task, "--", "pgrep", "-f", "daemon.worker.Worker"]).is_ok();
    wait_for(lab, at, "storm", "two workers", || {
        let busy: Vec<&str> = supervisors.iter().copied().filter(has_worker).collect();
        if busy.len() == 2 { Ok(busy) } else { Err(format!("{busy:?}")) }
    })
}

#[test]
#[ignore = "builds an image from Maven Central and starts seven servers"]
fn a_topology_counts_words_and_survives_the_loss_of_a_supervisor() {
    let Some(mut lab) = three() else { return };
    if !images::import(&lab, &["storm", "zookeeper"]) {
        return;
    }
    rialto(&lab, 0, &["deploy", "--timeout", "280s", "-f", &example("storm/compose.yaml").to_string_lossy()]).unwrap();
    let at = machine_of(&lab, 0, NIMBUS);
    client(&lab, at, &["submit"]).unwrap();
    let mut supervisors = vec!["storm.supervisor.1", "storm.supervisor.2", "storm.supervisor.3"];
    let busy = two_workers(&lab, at, &supervisors);
    let mut text = String::new();
    add(&lab, at, "BSD", &mut text);

    // The machine takes a ZooKeeper server with it. The next text arrives before Nimbus has noticed the failure.
    let victim = busy.into_iter().find(|task| machine_of(&lab, at, task) != at).unwrap();
    let dead = machine_of(&lab, at, victim);
    lab.die(dead).unwrap();
    add(&lab, at, "Artistic", &mut text);
    supervisors.retain(|task| *task != victim);
    two_workers(&lab, at, &supervisors);

    // The restart ends a worker too. Its replacement must reach the other worker from a new container.
    rialto(&lab, at, &["restart", "--timeout", "280s", supervisors[0]]).unwrap();
    add(&lab, at, "BSD", &mut text);
    two_workers(&lab, at, &supervisors);

    rialto(&lab, at, &["exec", NIMBUS, "--", "storm", "kill", "wordcount"]).unwrap();
}
