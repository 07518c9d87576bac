//! The keys that protect a volume's data: copies, snapshots and backups.

use rialto_protocol::api::plan::{WordedPlan, plan};
use rialto_protocol::api::spec_check;
use rialto_protocol::compose::{self, AppFile};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::volume::Named;
use serde_json::{Value, json};

fn parse(keys: &str) -> Result<AppFile, String> {
    let text = format!(
        "services:
  db: {{image: db, volumes: ['data:/data', /scratch]}}
  tool: {{image: tool, volumes_from: [db]}}
secrets: {{key: {{environment: KEY}}, unused: {{environment: UNUSED}}}}
volumes: {{data: {{x-rialto: {{{keys}}}}}}}"
    );
    compose::parse(&text, "f").map_err(|problems| problems.iter().map(|one| format!("{one}\n")).collect())
}

#[test]
fn every_service_that_mounts_a_volume_gets_its_options() {
    let backup = "backup: {to: /b, secret: key, schedule: '0 3 * * *', keep: {daily: 7, weekly: 0}, dump: 'a | b'}";
    for (keys, expected) in [
        ("copies: 3, min_copies: 2, sync: always", json!({"copies": 3, "min_copies": 2, "sync_always": true})),
        ("per_replica: true, snapshots: {keep: 3}", json!({"snapshots": {"keep": {"last": 3}}})),
        ("snapshots: {schedule: '@hourly'}", json!({"snapshots": {"schedule": "@hourly"}})),
        (
            backup,
            json!({"backup": {
                "to": "/b", "secret": {"own": "key"}, "schedule": "0 3 * * *", "keep": {"daily": 7},
                "dump": ["/bin/sh", "-c", "a | b"],
            }}),
        ),
        ("backup: false", json!({"backup": {"disabled": true}})),
        ("backup: {dump: [a, b]}", json!({"backup": {"dump": ["a", "b"]}})),
    ] {
        let (spec, plain) = (parse(keys).unwrap().spec, parse("").unwrap().spec);
        assert_eq!(spec_check::check(&spec), Ok(()));
        for (name, service) in &spec.services {
            assert_eq!(service.options().volume("/data"), serde_json::from_value(expected.clone()).unwrap(), "{keys}");
            assert_eq!(service.options().volumes().count(), 1);
            assert!(keys.contains("per_replica") || service.revision() == plain.services[name].revision());
        }
        assert_eq!(spec.one_off("shop", "db", "1", false).unwrap().options().volumes().count(), 0);
    }
    assert_eq!(Vec::from_iter(parse(backup).unwrap().secrets.into_keys()), [Named::Own("key".into())]);
}

#[test]
fn each_mistake_gets_one_error_at_its_key() {
    for (keys, expected) in [
        ("copies: 0", "copies: expected a number from 1 to 3"),
        ("copies: many, min_copies: 2, sync: always", "copies: expected a number from 1 to 3"),
        ("copies: 2, min_copies: 3", "min_copies: min_copies needs copies, and cannot exceed it"),
        ("sync: always", "sync: sync: always needs a block volume"),
        ("copies: 1, sync: true", "sync: unsupported value"),
        ("copies: 1, size: 8m", "size: the size of a volume with copies must be between"),
        ("snapshots: true", "snapshots: expected a mapping"),
        ("snapshots: {schedule: '61 * * * *'}", "snapshots.schedule: invalid cron expression"),
        ("snapshots: {keep: 0}", "snapshots.keep: expected a number from 1"),
        ("snapshots: {keep: {daily: 0}}", "snapshots.keep: nothing would be kept"),
        ("snapshots: {keep: {hourly: 59, daily: 2}}", "the limit is 60"),
        ("snapshots: {kep: 1}", "did you mean 'keep'"),
        ("backup: true", "backup: expected a mapping or false"),
        ("backup: {to: /b}", "backup: secret: a backup target needs a secret"),
        ("backup: {to: ''}", "backup.to: the target is empty"),
        ("backup: {secret: other}", "backup.secret: 'other' is not defined in the top-level secrets"),
        ("backup: {dump: ' '}", "backup.dump: the command is empty"),
    ] {
        let errors = parse(keys).unwrap_err();
        assert!(errors.contains(expected) && errors.matches("volumes.data.x-rialto").count() == 1, "{keys}: {errors}");
    }
    for (volumes, expected) in [
        ("{a: {driver_opts: {o: bind, device: /srv}, x-rialto: {copies: 2}}}", "conflicts with driver_opts"),
        ("{a: {name: n, x-rialto: {copies: 2}}, b: {name: n, x-rialto: {copies: 3}}}", "set them only once"),
    ] {
        let errors = compose::parse(&format!("services: {{db: {{image: db}}}}\nvolumes: {volumes}"), "f").unwrap_err();
        assert!(errors[0].message.contains(expected), "{errors:?}");
    }
}

#[test]
fn a_spec_from_the_api_is_checked_too() {
    let with = |volumes: Value| {
        let mut spec = parse("").unwrap().spec;
        let options = serde_json::from_value(json!({ "volumes": volumes })).unwrap();
        spec.services.get_mut("db").unwrap().set_options(options);
        spec
    };
    for (spec, place) in [
        (with(json!({"/data": {"copies": 4}})), "volumes./data.copies"),
        (with(json!({"/data": {"snapshots": {"schedule": "soon"}}})), "volumes./data.snapshots"),
        (with(json!({"/data": {"backup": {"dump": [""]}}})), "volumes./data.backup"),
        (with(json!({"/elsewhere": {"copies": 2}})), "volumes"),
        (AppSpec { single_run: true, ..with(json!({"/data": {"copies": 2}})) }, "volumes"),
    ] {
        assert_eq!(spec_check::check(&spec).unwrap_err().place, format!("spec.services.db.metadata.options.{place}"));
    }
}

#[test]
fn a_plan_uses_the_keys_of_the_file() {
    let [now, then] = ["copies: 2", "copies: 3, snapshots: {keep: {daily: 2}}"].map(|keys| parse(keys).unwrap().spec);
    let worded = WordedPlan::new(plan("shop", Some(&now), &then), Some(&now), &then);
    let lines = worded.settings["db"].iter().map(|one| format!("{}: {}", one.field, one.after.as_deref().unwrap()));
    let expected = ["copies: 3", "snapshots.keep.daily: 2", "snapshots.schedule: \"@daily\""];
    assert_eq!(lines.collect::<Vec<_>>(), expected.map(|line| format!("volumes.data.x-rialto.{line}")));
}
