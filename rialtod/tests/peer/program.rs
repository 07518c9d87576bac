//! The roles that the program `rialtod` takes by its name.

use std::os::unix::process::CommandExt;
use std::process::Command;

fn output(name: &str, args: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_rialtod")).arg0(name).args(args).output().unwrap();
    assert!(output.status.success(), "{name} {args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn the_name_selects_the_daemon_or_the_cli() {
    for (name, program) in [
        ("rialtod", "rialtod"),
        ("/opt/rialto/rialtod.new", "rialtod"),
        ("rialto", "rialto"),
        ("/opt/rialtod/rialto", "rialto"),
        ("r", "rialto"),
    ] {
        assert_eq!(output(name, &["--version"]).split(' ').next(), Some(program), "{name}");
    }
    assert!(output("rialto", &["simulate", "--help"]).contains("Usage: rialto simulate"));
}

#[test]
fn both_programs_print_their_version_and_commit() {
    let text = output("rialto", &["--version"]);
    let rest = text.strip_prefix(concat!("rialto ", env!("CARGO_PKG_VERSION"), " (commit ")).expect(&text);
    let commit = rest.strip_suffix(")\n").expect(&text);
    assert!(commit == "unknown" || commit.len() == 8 && u32::from_str_radix(commit, 16).is_ok(), "{text}");
    assert_eq!(output("rialtod", &["-V"]), text.replace("rialto", "rialtod"));
}
