//! `rialto logs`: earlier attempts on any machine, and long lines.

use rialto_chaos::netns::until;
use rialto_protocol::api::LogLine;

use crate::{TIMEOUT, app_file, cluster_of};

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

#[test]
fn logs_cover_earlier_attempts_and_keep_long_lines_whole() {
    let Some((_permit, lab)) = cluster_of(2, 2) else { return };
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
