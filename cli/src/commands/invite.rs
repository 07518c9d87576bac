//! `rialto invite`: creates, lists and revokes invitations.

use rialto_client::Client;
use rialto_protocol::api::{InvitationRow, RevokedInvitation, listed};

use super::ids::{revoke_each, short};
use crate::args::{Invitation, Invite, InviteAction};
use crate::exit::{Exit, Failure};
use crate::output::{Output, report};
use crate::{human, table};

pub async fn invite(client: &Client, out: Output, invite: Invite) -> Result<(), Failure> {
    match &invite.action {
        None => create(client, out, &invite.invitation).await,
        Some(InviteAction::Create(_)) if invite.has_own_options() => {
            Err(Failure::usage("the options must follow the word create"))
        }
        Some(InviteAction::Create(invitation)) => create(client, out, invitation).await,
        Some(InviteAction::Ls) => {
            let all = client.invitations().await?.data;
            all.remarks.iter().for_each(report);
            if all.invitations.is_empty() {
                report("no open invitations; create one with `rialto invite create`");
            }
            out.data(&all.invitations, || rows(&all.invitations))
        }
        Some(InviteAction::Revoke { invitations }) => {
            revoke_each(out, invitations, async |one: &str| revoke(client, one).await).await
        }
    }
}

async fn create(client: &Client, out: Output, invite: &Invitation) -> Result<(), Failure> {
    let uses = (!invite.reusable).then_some(invite.uses);
    let issued = match client.create_invitation(invite.ttl, uses).await {
        // A peer of protocol 2 lacks the listing, and reports a reusable invitation as a body without a count.
        Err(error) if invite.reusable && error.code().is_some() && client.invitations().await.is_err() => {
            let failure = Failure::new(Exit::Refused, "the peer does not support reusable invitations");
            return Err(failure.hint("upgrade rialtod on every machine, or omit --reusable"));
        }
        issued => issued?.data,
    };
    let machines = uses.map_or("any number of machines".into(), |uses| human::count(uses.into(), "machine"));
    report(format!(
        "token is valid for {machines} until {}; on each new machine, run `rialtod --join TOKEN`",
        human::time(&issued.expires_at)
    ));
    if let Some(id) = &issued.id {
        report(format!("to revoke it, run `rialto invite rm {}`", short(id)));
    }
    if issued.reusable && issued.contacts == 1 {
        report(
            "warning: the token has the address of only this machine, because no other member is up; a token that \
             you create later also works while this machine is down",
        );
    }
    if issued.private_only {
        report(
            "the token has only private addresses; for a machine at another site, give a member its public address \
             with --advertise, and invite there",
        );
    }
    out.data(&issued, || issued.token.clone())
}

async fn revoke(client: &Client, invitation: &str) -> Result<RevokedInvitation, Failure> {
    let revoked = client.revoke_invitation(invitation).await?.data;
    report(match revoked.changed {
        true => format!("revoked invitation {}", short(&revoked.id)),
        false => format!("invitation {} was already revoked", short(&revoked.id)),
    });
    if !revoked.machines.is_empty() {
        report(format!("the machines that joined with it stay: {}", listed(revoked.machines.clone())));
    }
    Ok(revoked)
}

fn rows(invitations: &[InvitationRow]) -> String {
    if invitations.is_empty() {
        return String::new();
    }
    let cells = |row: &InvitationRow| {
        let uses = row.uses_left.map_or("reusable".into(), |uses| uses.to_string());
        vec![
            short(&row.id).into(),
            row.inviter.clone(),
            uses,
            human::time(&row.expires_at),
            listed(row.machines.clone()),
        ]
    };
    let header = ["ID", "INVITER", "USES LEFT", "EXPIRES", "JOINED"];
    table::table(&header, &["JOINED"], &invitations.iter().map(cells).collect::<Vec<_>>())
}
