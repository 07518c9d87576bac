//! `rialto logs`: earlier attempts on any machine, long lines, and the archive.

use rialto_chaos::netns::{Lab, until};
use rialto_protocol::api::LogLine;

use crate::{TIMEOUT, app_file, cluster_of, in_namespace, require_lab, wait_for_output};

/// A task that prints its machine's name, and then a line without an end.
const MOVING: &str = "\
services:
  web:
    image: host
    stop_grace_period: 0s
    command: [sh, -c, 'echo $$RIALTO_MACHINE; printf last; exec sleep 600']
    deploy: {placement: {constraints: ['node.hostname == MACHINE']}}
";
/// Prints 300 kB on one line, which a line on standard error interrupts.
const LONG: &str = r#"syswrite STDOUT, "\xe2\x82\xac" x 50000; syswrite STDERR, "x\n"; select undef, undef, undef, 0.1; syswrite STDOUT, "\xe2\x82\xac" x 50000 . "\n""#;
/// Each task of `web` prints 15 MB, which is more than its directory keeps.
const NOISY: &str = r#"
services:
  web:
    image: host
    restart: 'no'
    command: [perl, -e, 'print "first on $$ENV{RIALTO_MACHINE}\n"; print "x" x 99, "\n" for 1 .. 150000; print "LAST\n"']
    deploy: {mode: global}
  small:
    extends: web
    logging: {options: {max-size: 1m}}
  silent:
    extends: web
    logging: {driver: none}
"#;

#[test]
fn logs_outlast_their_app_and_are_searched_on_all_machines() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    lab.machines().iter().for_each(|machine| machine.set_clock(0).unwrap());
    lab.found().unwrap();
    let [first, second] = [0, 1].map(|at| lab.machine(at).name().to_owned());
    let file = app_file(&lab, "shop", NOISY);
    let create = ["namespace", "create", "team", "--allow", "image=host"];
    let team = |lab: &Lab, arguments: &[&str]| {
        let output = in_namespace(lab.machine(0), "team", arguments);
        assert_eq!(output.code, 0, "{arguments:?}: {output:?}");
        let mut lines: Vec<&str> = output.stdout.lines().collect();
        lines.sort_unstable();
        lines.join("\n")
    };
    let is_unknown = |lab: &Lab, namespace: &str| {
        let output = in_namespace(lab.machine(0), namespace, &["logs", "--all", "shop"]);
        output.stdout.is_empty() && output.stderr.contains("shop not found")
    };
    let count = |lab: &Lab, dir: &str| -> usize {
        lab.machines().iter().map(|one| std::fs::read_dir(one.data().join(dir)).map_or(0, Iterator::count)).sum()
    };
    let await_empty = |lab: &Lab, dir: &str| {
        let is_empty =
            || Some(count(lab, dir)).filter(|left| *left > 0).map_or(Ok(()), |left| Err(format!("{left} left")));
        until(dir, 2 * TIMEOUT, is_empty).unwrap();
    };
    lab.machine(0).done(&create).unwrap();
    team(&lab, &["deploy", "--yes", "--detach", "--app", "shop", "-f", &file.to_string_lossy()]);
    wait_for_output("six finished tasks", lab.machine(0), &["--namespace", "team", "ps", "--all"], |output| {
        output.stdout.matches("exited").count() == 6
    });
    let beginnings = format!("shop.web.{first} | first on {first}\nshop.web.{second} | first on {second}");
    let task = format!("shop.web.{second}");
    let check = |lab: &Lab| {
        assert_eq!(team(lab, &["logs", "--grep", "^first", "shop"]), beginnings);
        assert_eq!(team(lab, &["logs", "-i", "--grep", "last$", "shop"]).lines().count(), 4);
        assert_eq!(team(lab, &["logs", "--since", "1d", "--tail", "1", &task]), "LAST");
        assert!(is_unknown(lab, "default"));
    };
    check(&lab);
    assert_eq!(team(&lab, &["logs", "--follow", "--tail", "9", "--grep", "^L", &task]), "LAST");

    // Two hours later, the machines have deleted the tasks' directories.
    team(&lab, &["rm", "--yes", "shop"]);
    lab.machines().iter().for_each(|machine| machine.set_clock(7_200).unwrap());
    await_empty(&lab, "executor/tasks");
    lab.machine_mut(1).kill_peer();
    let partial = in_namespace(lab.machine(0), "team", &["logs", "--grep", "^first", "shop"]);
    assert_eq!((partial.code, &partial.stdout), (0, &format!("first on {first}\n")), "{partial:?}");
    assert!(partial.stderr.contains(&format!("cannot search the logs on {second}")), "{partial:?}");
    lab.machine_mut(1).start(&[]).unwrap();
    let arguments = ["--namespace", "team", "logs", "--all", "--tail", "1", &task];
    wait_for_output("the second machine", lab.machine(0), &arguments, |output| output.stdout == "LAST\n");
    check(&lab);
    assert_eq!(team(&lab, &["logs", "--all", &task]).lines().count(), 150_002);

    lab.machine(0).done(&["namespace", "rm", "team"]).unwrap();
    lab.machine(0).done(&create).unwrap();
    until("an empty namespace", TIMEOUT, || is_unknown(&lab, "team").then_some(()).ok_or("it has logs".to_owned()))
        .unwrap();
}

#[test]
fn logs_cover_earlier_attempts_and_keep_long_lines_whole() {
    let Some(lab) = cluster_of(2, 2) else { return };
    let logs = |at: usize, arguments: &[&str]| lab.machine(at).cli(&[&["logs"], arguments].concat()).unwrap();
    let deploy = |app: &str, text: &str| {
        let file = app_file(&lab, app, text);
        lab.machine(0).done(&["deploy", "--yes", "--detach", "--app", app, "-f", &file.to_string_lossy()]).unwrap();
    };
    let shows = |arguments: &[&str], wanted: &str| {
        for at in 0..2 {
            let is_shown = || {
                Some(logs(at, arguments))
                    .filter(|output| output.stdout != wanted)
                    .map_or(Ok(()), |output| Err(format!("{output:?}")))
            };
            until(&format!("the output of {arguments:?}"), TIMEOUT, is_shown).unwrap();
        }
    };
    let [first, second] = [0, 1].map(|at| lab.machine(at).name());
    deploy("shop", &MOVING.replace("MACHINE'", &format!("{first}'")));
    shows(&["shop.web.1"], &format!("{first}\nlast"));
    let none = logs(0, &["--previous", "shop.web.1"]);
    assert!(none.code != 0 && none.stderr.contains("previous attempt of shop.web.1 not found"), "{none:?}");

    deploy("shop", &MOVING.replace("MACHINE'", &format!("{second}'")).replace("600", "601"));
    shows(&["shop.web.1"], &format!("{second}\nlast"));
    shows(&["--previous", "shop.web.1"], &format!("{first}\nlast"));
    let both = format!("{first}\nlast\n{second}\nlast");
    shows(&["--since", "10m", "shop.web.1"], &both);
    shows(&["--since", "10m", "--tail", "3", "shop"], &format!("last\n{second}\nlast"));
    shows(&["--since", "10m", "--tail", "1", "shop"], "last");
    lab.machine(0).done(&["stop", "shop"]).unwrap();
    shows(&["--follow", "--since", "10m", "shop"], &both);

    let line = "€".repeat(100_000) + "\n";
    let command = serde_json::json!(["perl", "-e", LONG]);
    let service = format!("{{image: host, restart: 'no', command: {command}, deploy: {{replicas: 2}}}}");
    deploy("long", &format!("services:\n  web: {service}\n"));
    shows(&["--tail", "1", "long.web.2"], &line);
    shows(&["--tail", "1", "long.web.1"], &line);
    for arguments in [&["long"][..], &["--follow", "long"], &["--timestamps", "--tail", "1", "long"]] {
        let printed = logs(1, arguments).stdout;
        assert_eq!((printed.lines().count(), printed.matches(&line).count()), (2, 2), "{arguments:?}");
    }
    let run = lab.machine(0).done(&["run", "-o", "json", "host", "--", "perl", "-e", LONG]).unwrap();
    for (printed, count) in [(logs(0, &["-o", "json", "long"]).stdout, 2), (run.stdout, 1)] {
        let lengths = printed.lines().filter_map(|line| match serde_json::from_str(line).unwrap() {
            LogLine::Output { stream, data, .. } if stream == "stdout" => Some(data.len()),
            _ => None,
        });
        assert_eq!(lengths.collect::<Vec<_>>(), vec![line.len().div_ceil(3) * 4; count]);
    }
}
