//! Join tokens and users' tokens.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rialto_node::invitation::{Invitation, PREFIX, Secret};
use rialto_protocol::base::ids::{ClusterId, InvitationId, PeerId};
use rialto_protocol::model::token::{Grant, TOKEN_PREFIX};
use rialto_protocol::wire;

/// Parses the input as a token, and as the content of a token. The fuzzer could not guess the checksum.
pub fn check(bytes: &[u8]) -> bool {
    let content = [bytes, &blake3::hash(bytes).as_bytes()[..4]].concat();
    let tokens = [String::from_utf8_lossy(bytes).into_owned(), format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(content))];
    let parsed: Vec<Invitation> = tokens.iter().filter_map(|token| Invitation::parse(token).ok()).collect();
    for invitation in &parsed {
        assert_eq!(Invitation::parse(&invitation.encode()).as_ref(), Ok(invitation));
    }
    // A peer parses a user's token before it can verify the signature.
    let signed = format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode([bytes, &[0; 64]].concat()));
    let grant = Grant::from_text(&signed, |_, _, _| true);
    !parsed.is_empty() || grant.is_some()
}

pub fn seeds() -> Vec<Vec<u8>> {
    let inviter = PeerId([1; 32]);
    let invitation = Invitation {
        cluster: ClusterId::of_founder(&inviter, &[2; 16]),
        inviter,
        invitation: InvitationId([3; 16]),
        secret: Secret([4; 32]),
        addresses: vec!["192.0.2.1:7400".into(), "[2001:db8::1]:7400".into()],
    };
    vec![invitation.encode().into(), wire::encode(&invitation)]
}
