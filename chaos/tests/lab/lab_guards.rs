//! The guards of the operator's commands: revoked invitations, shared names, and removals of objects in use.

use rialto_chaos::netns::{Lab, until};
use rialto_protocol::api::InvitationRow;

use crate::lab_terminal::Terminal;
use crate::{TIMEOUT, app_file, cluster_of, live};

fn open_invitations(lab: &Lab, at: usize, count: usize) -> Vec<InvitationRow> {
    let listed = || {
        let rows: Vec<InvitationRow> = lab.machine(at).json(&["invite", "ls"]).map_err(|error| error.to_string())?;
        if rows.len() == count { Ok(rows) } else { Err(format!("{rows:?}")) }
    };
    until("the list of invitations", TIMEOUT, listed).unwrap().0
}

/// Reinstalls a machine and lets it present a token that the cluster must reject as revoked.
fn is_turned_away(lab: &mut Lab, at: usize, token: &str) {
    let refusals = |lab: &Lab| lab.machine(at).log().matches("the invitation was revoked").count();
    let before = refusals(lab);
    lab.machine_mut(at).kill_peer();
    std::fs::remove_dir_all(lab.machine(at).data()).unwrap();
    lab.machine_mut(at).spawn(&["--join", token]).unwrap();
    let refused = || if refusals(lab) > before { Ok(()) } else { Err(lab.machine(at).last_words(3)) };
    until("the refusal", TIMEOUT, refused).unwrap();
    lab.machine_mut(at).kill_peer();
}

#[test]
fn a_removed_machine_returns_only_with_a_reusable_invitation_until_that_is_revoked() {
    let Some(mut lab) = cluster_of(2, 3) else { return };
    let name = lab.machine(2).name().to_owned();
    let counted = lab.machine(0).invite(&[]).unwrap();
    lab.machine_mut(2).start(&["--join", &counted]).unwrap();
    lab.machine(1).sees(3, TIMEOUT).unwrap();
    let row = open_invitations(&lab, 1, 1).remove(0);
    assert_eq!((row.uses_left, &row.machines[..]), (Some(9), std::slice::from_ref(&name)));
    let removed = lab.machine(1).done(&["machine", "rm", "--force", &name]).unwrap();
    assert!(removed.stderr.contains(&format!("revoked invitation {}", row.id)), "{removed:?}");
    open_invitations(&lab, 0, 0);
    is_turned_away(&mut lab, 2, &counted);

    // Another member honours a reusable invitation while its inviter is down.
    let reusable = lab.machine(0).invite(&["--reusable"]).unwrap();
    let id = open_invitations(&lab, 1, 1).remove(0).id;
    lab.machine_mut(0).kill_peer();
    lab.machine_mut(2).start(&["--join", &reusable]).unwrap();
    let is_listed =
        || match lab.machine(1).machines().unwrap().iter().any(|row| row.name == name && row.state != "left") {
            true => Ok(()),
            false => Err(lab.machine(2).last_words(3)),
        };
    until("the new member", TIMEOUT, is_listed).unwrap();
    let removed = lab.machine(1).done(&["machine", "rm", "--force", &name]).unwrap();
    assert!(removed.stderr.contains(&format!("`rialto invite rm {id}`")), "{removed:?}");

    assert_eq!(lab.machine(1).cli(&["invite", "revoke", "0123456789ab"]).unwrap().code, 3);
    let revoked = lab.machine(1).done(&["invite", "revoke", &id[..8], &reusable]).unwrap();
    assert!(revoked.stderr.contains("already revoked") && !revoked.stderr.contains(&reusable), "{revoked:?}");
    open_invitations(&lab, 1, 0);
    is_turned_away(&mut lab, 2, &reusable);
}

#[test]
fn commands_reject_a_shared_name_and_warn_before_removing_what_is_in_use() {
    let Some(mut lab) = cluster_of(2, 3) else { return };
    let (token, shared) = (lab.machine(0).invite(&[]).unwrap(), lab.machine(1).name().to_owned());
    lab.machine_mut(2).rename(&shared);
    lab.machine_mut(2).start(&["--join", &token]).unwrap();
    let first = lab.machine(0);
    first.sees(3, TIMEOUT).unwrap();
    let ids: Vec<String> =
        first.machines().unwrap().into_iter().filter(|row| row.name == shared).map(|row| row.id[..12].into()).collect();
    for line in [
        "machine drain",
        "machine undrain",
        "machine rm --force",
        "volume create data --machine",
        "volume inspect data --machine",
        "foresee --lose",
    ] {
        let output = first.cli(&line.split(' ').chain([shared.as_str()]).collect::<Vec<_>>()).unwrap();
        assert!(output.code == 4 && ids.iter().all(|id| output.stderr.contains(id)), "{line}: {output:?}");
    }
    for id in &ids {
        first.done(&["machine", "drain", id]).unwrap();
    }
    let drained = || match first.machines().unwrap().iter().filter(|row| row.state == "draining").count() {
        2 => Ok(()),
        count => Err(format!("{count} machines drain")),
    };
    until("both drains", TIMEOUT, drained).unwrap();

    let text = "services:
  web:
    image: host
    command: [sleep, '999']
    stop_grace_period: 1s
    secrets: [mail]
    volumes: ['media:/media']
secrets: {mail: {external: true}}
volumes: {media: {external: true}}
";
    let file = app_file(&lab, "guards", text);
    let file = file.to_str().unwrap();
    first.done(&["secret", "set", "mail", file]).unwrap();
    first.done(&["volume", "create", "media"]).unwrap();
    for app in ["shop", "blog"] {
        first.set_up(&["deploy", "-f", file, "--app", app]).unwrap();
    }
    let rows = first.ps().unwrap();
    first.done(&["restart", live(&rows, "shop")[0].claim.as_deref().unwrap()]).unwrap();

    // A terminal is asked, and a refusal changes nothing.
    for (at, line, user) in [
        (0, vec!["secret", "rm", "mail"], "secret mail is in use by blog.web, shop.web"),
        (0, vec!["volume", "rm", "--force", "media"], "volume media is in use by blog.web, shop.web"),
        (0, vec!["rm", "shop"], "app shop shares resources with blog.web (volume media)"),
        (1, vec!["machine", "rm", "--force", first.name()], "blog.web (volume media)"),
    ] {
        let mut terminal = Terminal::begin(lab.machine(at), 200, 50, &line);
        terminal.until_shown(user);
        terminal.until_shown("[y/N]");
        terminal.press("n\n");
        assert_eq!(terminal.code(), 1, "{line:?}");
    }
    // A script gets the warning, and the removal proceeds.
    let removed = first.done(&["secret", "rm", "mail"]).unwrap();
    assert!(removed.stderr.contains("in use by blog.web, shop.web"), "{removed:?}");
}

#[test]
fn no_command_waits_for_the_return_of_a_removed_machine() {
    let Some(mut lab) = cluster_of(2, 2) else { return };
    let text = "
services:
  web:
    image: host
    command: [sleep, '999']
    stop_grace_period: 1s
    volumes: ['media:/media']
    deploy: {placement: {constraints: ['node.hostname == m2']}}
volumes: {media: {}}
";
    let file = app_file(&lab, "removed", text);
    lab.machine(0).set_up(&["deploy", "-f", file.to_str().unwrap(), "--app", "shop"]).unwrap();
    lab.machine_mut(1).kill_peer();
    let first = lab.machine(0);
    first.done(&["machine", "rm", "--force", "--yes", "m2"]).unwrap();

    let stopped = first.done(&["stop", "shop"]).unwrap();
    assert!(!stopped.stderr.contains("until those return"), "{stopped:?}");
    let refused = first.cli(&["volume", "rm", "--force", "--yes", "shop/media", "--machine", "m2"]).unwrap();
    assert!(refused.code != 0 && refused.stderr.contains("m2, which was removed"), "{refused:?}");
    first.done(&["rm", "--volumes", "--yes", "shop"]).unwrap();
}
