//! Images from a real registry: which peer downloads which blob, and how tags are pinned.

use std::collections::{BTreeMap, BTreeSet};

use rialto_chaos::netns::{Lab, Machine};
use rialto_protocol::api::{App, Changed, TaskRow};
use serde_json::Value;

use crate::registry::{self, Registry};
use crate::{TIMEOUT, app_file, exactly, live, require_lab};

/// Creates `count` peers, and a registry on one more machine that is not a member yet.
fn with_registry(count: usize) -> (Lab, Registry) {
    let mut lab = Lab::new(count + 1).unwrap();
    let registry = Registry::start(&lab, count);
    for machine in lab.machines() {
        let settings = machine.data().with_file_name("rialtod.toml");
        std::fs::write(settings, Registry::settings(&registry.name)).unwrap();
    }
    lab.found_with(count).unwrap();
    (lab, registry)
}

fn layers(machine: &Machine, image: &str) -> BTreeSet<String> {
    let name = image.replace('/', "%2F").replace(':', "%3A");
    let manifest: Value = machine.api(&format!("/v1/images/{name}/manifest")).unwrap();
    let layers = manifest["layers"].as_array().unwrap().iter();
    layers.map(|layer| layer["digest"].as_str().unwrap().to_owned()).collect()
}

fn claims(rows: &[TaskRow]) -> BTreeMap<String, Option<String>> {
    live(rows, "shop").iter().map(|row| (row.slot.clone(), row.claim.clone())).collect()
}

fn digest(machine: &Machine) -> String {
    machine.api::<App>("/v1/apps/shop").unwrap().spec.services["web"].image_digest.clone().expect("a digest")
}

#[test]
fn each_blob_is_downloaded_once_and_a_tag_stays_pinned() {
    if !require_lab() {
        return;
    }
    if !registry::can_run() {
        return;
    }
    let (mut lab, registry) = with_registry(4);
    let web = registry::image(&lab, "web", &["one", "two", "three", "four"]);
    let other = registry::image(&lab, "other", &["one"]);
    registry.push(&lab, 4, &other, "shop/other:1");
    registry.push(&lab, 4, &web, "shop/web:1");
    let (image, base) = (format!("{}/shop/web:1", registry.name), format!("{}/shop/other:1", registry.name));

    // A login at one machine applies to all machines.
    assert!(lab.machine(3).cli(&["image", "pull", &base]).unwrap().stderr.contains("credentials"));
    registry.log_in(lab.machine(0), "default");
    lab.machine(3).done(&["image", "pull", &base]).unwrap();

    // Four machines win tasks of one image at the same time. One of them already has some layers from another image.
    let text = format!(
        "services: {{web: {{image: '{image}', command: sleep 600, stop_grace_period: 500ms, deploy: {{replicas: 4, \
         placement: {{max_replicas_per_node: 1}}, update_config: {{parallelism: 4, order: stop-first}}}}}}}}"
    );
    let file = app_file(&lab, "shop", &text);
    let deploy = ["deploy", "--app", "shop", "-f", &file.to_string_lossy()];
    lab.machine(1).done(&deploy).unwrap();
    let (rows, _) = lab.machine(1).ps_until("four tasks", TIMEOUT, |rows| exactly(rows, "shop", 4)).unwrap();
    let machines: BTreeSet<_> = live(&rows, "shop").iter().map(|row| row.machine.clone()).collect();
    assert_eq!(machines.len(), 4, "{rows:?}");
    let given = registry.given();
    let (of_web, of_other) = (layers(lab.machine(0), &image), layers(lab.machine(3), &base));
    assert_eq!((of_web.len(), of_web.intersection(&of_other).count()), (5, 2));
    assert!(of_web.iter().all(|layer| given.get(layer) == Some(&1)), "each layer once: {of_web:?} {given:?}");
    assert!(given.values().all(|times| *times == 1), "and everything else, too: {given:?}");

    // The tag moves. Deploying the same file at another machine changes nothing.
    let (first, before) = (digest(lab.machine(0)), claims(&rows));
    registry::add(&lab, &web, "five");
    registry.push(&lab, 4, &web, "shop/web:1");
    let again: Changed = lab.machine(2).json(&deploy).unwrap();
    assert!(!again.changed, "{again:?}");
    assert_eq!((claims(&lab.machine(2).ps().unwrap()), digest(lab.machine(2))), (before.clone(), first.clone()));

    // `--resolve` picks up the new digest.
    let plan = lab.machine(2).done(&["plan", "--resolve", "--app", "shop", "-f", deploy[4]]).unwrap().stdout;
    assert!(plan.contains("~ image: ") && plan.contains("(digest ") && plan.contains("4 tasks restart"), "{plan}");
    lab.machine(2).done(&[&deploy[..], &["--resolve"]].concat()).unwrap();
    let is_new = |rows: &[TaskRow]| {
        exactly(rows, "shop", 4) && claims(rows).iter().all(|(slot, claim)| before.get(slot) != Some(claim))
    };
    lab.machine(2).ps_until("four others", TIMEOUT, is_new).unwrap();
    assert_ne!(digest(lab.machine(0)), first);
    let given = registry.given();
    assert!(given.values().all(|times| *times == 1), "of the new image what is new: {given:?}");

    // With the registry gone, a new machine fetches the image from its peers.
    drop(registry);
    let token = lab.machine(0).invite(&[]).unwrap();
    lab.machine_mut(4).start(&["--join", &token]).unwrap();
    lab.machine(0).sees(5, TIMEOUT).unwrap();
    lab.machine(1).done(&["scale", "shop.web=5"]).unwrap();
    let (rows, _) = lab.machine(0).ps_until("a fifth", TIMEOUT, |rows| exactly(rows, "shop", 5)).unwrap();
    assert!(live(&rows, "shop").iter().any(|row| row.machine.as_deref() == Some("m5")), "{rows:?}");
}
