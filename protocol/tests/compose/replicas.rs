//! Volumes per replica, placeholders, ordered starts and stable addresses.

use rialto_protocol::compose::{self, AppFile};
use rialto_protocol::model::volume::Named;

fn parse(service: &str, volume: &str) -> Result<AppFile, String> {
    let text = format!("services:\n  db: {{image: db, {service}}}\nvolumes:\n  data: {{{volume}}}\n");
    compose::parse(&text, "f").map_err(|problems| problems[0].to_string())
}

#[test]
fn both_spellings_give_each_replica_a_volume() {
    let shared = |name: &str, external| Named::Shared { name: name.into(), external };
    for (volume, expected) in [
        ("x-rialto: {per_replica: true}", Named::Own("data-{{.Task.Slot}}".into())),
        ("x-rialto: {per_replica: false}", Named::Own("data".into())),
        ("name: 'd{{ .Task.Slot }}', x-rialto: {per_replica: true}", shared("d{{ .Task.Slot }}", false)),
        ("external: true, x-rialto: {per_replica: true}", shared("data-{{.Task.Slot}}", true)),
    ] {
        let app = parse("volumes: ['data:/data']", volume).unwrap();
        assert_eq!(app.spec.services["db"].container.mounts.volumes[0].name, Some(expected));
    }
}

#[test]
fn only_a_service_with_placeholders_is_marked() {
    for (service, is_marked, warnings) in [
        ("environment: {ID: '{{.Task.Slot}}'}", true, 0),
        ("volumes: ['/srv/{{.Task.Slot}}:/data']", true, 0),
        ("environment: {FORMAT: '{{.Container.Name}}'}", false, 0),
        ("environment: {ID: '{{.Task.ID}}'}", false, 1),
    ] {
        let app = parse(service, "").unwrap();
        assert_eq!(
            (app.spec.services["db"].container.templates, app.warnings.len()),
            (is_marked, warnings),
            "{service}"
        );
    }
}

#[test]
fn options_that_cannot_work_are_rejected() {
    const OWN: &str = "x-rialto: {per_replica: true}";
    for (service, volume, expected) in [
        ("", "name: 'd-{{.Task.ID}}'", "the placeholders"),
        ("", "x-rialto: {per_replicas: true}", "did you mean 'per_replica'"),
        ("", "x-rialto: {per_replica: true}, driver_opts: {o: bind, device: /srv}", "conflicts with driver_opts"),
        ("volumes: ['./d{{.Task.Slot}}:/data']", "", "a relative path cannot have a placeholder"),
        ("volumes: ['data:/data'], x-rialto: {schedule: '* * * * *'}", OWN, "each run would create one"),
        ("x-rialto: {ordered: true}, deploy: {mode: global}", "", "can start in order"),
        ("x-rialto: {stable_address: true}, network_mode: host", "", "stable addresses need"),
        ("x-rialto: {stable_address: true}, scale: 256", "", "at most 255 replicas"),
    ] {
        let error = parse(service, volume).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
