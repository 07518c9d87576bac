//! Shows the commands that open a firewall, and runs those that are meant for this machine.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use nix::net::if_::if_nametoindex;
use nix::unistd::geteuid;
use rialto_protocol::api::{FirewallCure, ProbeCheck};

use crate::exit::{Exit, Failure};
use crate::output::{one_line, report};
use crate::prompt::{confirm, is_interactive};

/// The only programs that a cure may run.
const PROGRAMS: [&str; 6] = ["firewall-cmd", "ufw", "nft", "iptables", "ip6tables", "iptables-legacy"];
/// The exit code of `firewall-cmd` for a policy that exists already.
const NAME_CONFLICT: i32 = 26;

fn cures(checks: &[ProbeCheck]) -> Vec<&FirewallCure> {
    let mut cures = Vec::new();
    for cure in checks.iter().filter_map(|check| check.cure.as_ref()) {
        if !cures.contains(&cure) {
            cures.push(cure);
        }
    }
    cures
}

/// Whether the cure is for the machine on which this program runs. The name of a bridge contains its peer's ID.
fn is_local(cure: &FirewallCure) -> bool {
    cure.bridge.starts_with("rialto-") && if_nametoindex(cure.bridge.as_str()).is_ok()
}

/// Whether a command runs a firewall's program, with words that mean the same to it and to a shell.
fn is_allowed(command: &[String]) -> bool {
    let is_plain = |word: &String| word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-./=".contains(&byte));
    command.first().is_some_and(|program| PROGRAMS.contains(&program.as_str())) && command.iter().all(is_plain)
}

fn lines(cure: &FirewallCure) -> String {
    let commands = cure.commands.iter().map(|command| format!("  {}\n", one_line(&command.join(" "))));
    commands.chain(cure.note.iter().map(|note| one_line(note) + "\n")).collect()
}

/// Says what to run on which machine. `applied` lists the cures that have been tried.
pub fn instructions(checks: &[ProbeCheck], applied: &[FirewallCure]) -> String {
    let describe = |cure: &FirewallCure| {
        let (name, lines) = (one_line(&cure.machine), lines(cure));
        if applied.contains(cure) {
            return format!(
                "\nThe cure for {name} was not enough. Look for a rule of your own that comes before it.\n"
            );
        }
        let place = if is_local(cure) { "this machine" } else { "not this machine" };
        format!("\nOn {name} ({place}), run `rialto doctor --fix` as root, or these commands:\n{lines}")
    };
    cures(checks).into_iter().map(describe).collect()
}

/// Shows and applies the cures for this machine that are not in `applied`, and adds them. Returns whether any ran.
pub fn apply(checks: &[ProbeCheck], applied: &mut Vec<FirewallCure>, yes: bool) -> Result<bool, Failure> {
    let mut cures = cures(checks);
    cures.retain(|cure| is_local(cure) && !applied.contains(cure));
    if cures.is_empty() {
        if applied.is_empty() {
            report("no cure for this machine's firewall is needed or known; nothing was changed");
        }
        return Ok(false);
    }
    for cure in &cures {
        for check in checks.iter().filter(|check| check.cure.as_ref() == Some(*cure)) {
            report(one_line(check.text.split("; ").next().unwrap_or_default()));
        }
        report(format!("The cure for this machine:\n{}", lines(cure).trim_end()));
    }
    let unchanged = |why: &str| Failure::new(Exit::Failed, format!("{why}; the commands were not run"));
    if !cures.iter().flat_map(|cure| &cure.commands).all(|command| is_allowed(command)) {
        return Err(unchanged("the peer proposes a command that this rialto does not know"));
    }
    if !geteuid().is_root() {
        return Err(unchanged("changing the firewall needs root").hint("run `sudo rialto doctor --fix`"));
    }
    if !yes && !is_interactive() {
        return Err(unchanged("there is no terminal to confirm the cure").hint("add --yes"));
    }
    confirm("Run these commands?", yes)?;
    for cure in cures {
        cure.commands.iter().try_for_each(|command| run(command))?;
        applied.push(cure.clone());
    }
    report("applied; testing again");
    Ok(true)
}

fn run(command: &[String]) -> Result<(), Failure> {
    let [program, arguments @ ..] = command else { return Ok(()) };
    let failed =
        |why: String| Failure::new(Exit::Failed, format!("`{}` failed: {}", command.join(" "), one_line(&why)));
    // After a plain `su`, `PATH` lacks the directories of these programs.
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    let found = directories.map(|directory| directory.join(program)).find(|file| file.is_absolute() && file.is_file());
    let found = found.ok_or_else(|| failed(format!("{program} is not installed")))?;
    let output = Command::new(found).args(arguments).stdin(Stdio::null()).output();
    let output = output.map_err(|error| failed(error.to_string()))?;
    if output.status.success() || program == "firewall-cmd" && output.status.code() == Some(NAME_CONFLICT) {
        return Ok(());
    }
    Err(failed(String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).trim().into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(String::from).collect()
    }

    #[test]
    fn only_plain_commands_of_firewalls_are_run() {
        assert!(is_allowed(&words("firewall-cmd --permanent --add-port=7400/tcp")));
        for command in ["sh -c true", "/tmp/nft list", "nft list ruleset;flush", "ufw allow $PORT", ""] {
            assert!(!is_allowed(&words(command)), "{command}");
        }
    }

    #[test]
    fn the_cure_for_another_machine_is_shown_once_and_not_run() {
        for bridge in ["rialto-absent", "lo"] {
            let mut check = ProbeCheck::failed("peer-port", "closed");
            check.cure = Some(FirewallCure::new("m2".into(), bridge.into(), vec![words("ufw version")], None));
            let checks = [check.clone(), check];
            assert_eq!(apply(&checks, &mut Vec::new(), true), Ok(false));
            let expected =
                "\nOn m2 (not this machine), run `rialto doctor --fix` as root, or these commands:\n  ufw version\n";
            assert_eq!(instructions(&checks, &[]), expected);
        }
    }
}
