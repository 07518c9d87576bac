//! `rialto invite`: creates a join token.

use rialto_client::Client;

use crate::args::Invite;
use crate::exit::Failure;
use crate::human;
use crate::output::{Output, report};

pub async fn invite(client: &Client, out: Output, invite: Invite) -> Result<(), Failure> {
    let invited = client.invite(invite.ttl, invite.uses).await?.data;
    let uses = human::count(u64::from(invited.uses), "machine");
    report(format!(
        "token is valid for {uses} until {}; on each new machine, run `rialtod --join TOKEN`",
        invited.expires_at
    ));
    out.data(&invited, || invited.token.clone())
}
