//! Encodes and parses invitations: the join tokens that a user copies from a member to a new machine.

use std::fmt;
use std::net::SocketAddr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rialto_data::base::ids::{ClusterId, InvitationId, PeerId};
use rialto_data::model::Range;
use rialto_data::wire;
use serde::{Deserialize, Serialize};

/// The prefix of every token of this version.
pub const PREFIX: &str = "rialto1.";
/// Maximum length of a token.
pub const TOKEN_CHARS_MAX: usize = 4096;
/// The length of the checksum at the end of a token.
const CHECKSUM_BYTES: usize = 4;
/// Maximum number of addresses in a token.
pub const ADDRESSES_MAX: usize = 16;
/// Maximum number of other members in the token of a reusable invitation, and of addresses for each.
const MEMBERS_MAX: usize = 8;
const MEMBER_ADDRESSES_MAX: usize = 3;
/// Maximum number of addresses of relays in a token.
const RELAYS_MAX: usize = 8;

/// The secret of an invitation, known only to the inviter and the token's holder.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(#[serde(with = "serde_bytes")] pub [u8; 32]);

impl Secret {
    /// Returns the hash that the inviter stores instead of the secret.
    pub fn hash(&self) -> [u8; 32] {
        blake3::derive_key("rialto invitation secret 1", &self.0)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// The contents of a join token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    pub cluster: ClusterId,
    /// The member that issued the invitation and can accept it.
    pub inviter: PeerId,
    pub invitation: InvitationId,
    pub secret: Secret,
    /// The inviter's addresses as `IP:PORT`, the most likely first.
    pub addresses: Vec<String>,
}

/// All that a token can contain. It also decodes as an [`Invitation`].
#[derive(Serialize, Deserialize)]
struct Contents {
    cluster: ClusterId,
    inviter: PeerId,
    invitation: InvitationId,
    secret: Secret,
    addresses: Vec<String>,
    /// Other members that can accept a reusable invitation, with their addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    members: Vec<(PeerId, Vec<String>)>,
    /// The addresses of members that forward to an inviter behind NAT.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    relays: Vec<String>,
    /// The cluster's task range, unless it is the default one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    task_range: Option<Range>,
}

impl Contents {
    fn of(token: &str) -> Option<Self> {
        wire::decode(&payload(token).ok()?).ok()
    }
}

/// Adds other members to a token. Returns the token and the number of members in it, including the inviter.
pub fn with_members(token: String, mut members: Vec<(PeerId, Vec<String>)>) -> (String, u32) {
    let Some(contents) = Contents::of(&token) else { return (token, 1) };
    for (_, addresses) in &mut members {
        addresses.retain(|address| address.parse::<SocketAddr>().is_ok());
        addresses.truncate(MEMBER_ADDRESSES_MAX);
    }
    members.retain(|(_, addresses)| !addresses.is_empty());
    members.truncate(MEMBERS_MAX);
    let count = members.len() as u32 + 1;
    (to_token(&Contents { members, ..contents }), count)
}

/// Returns a copy of a token's invitation for each member other than the inviter, with that member in the inviter's
/// place.
pub fn alternatives(token: &str) -> Vec<Invitation> {
    let Some(Contents { cluster, invitation, secret, members, .. }) = Contents::of(token) else { return Vec::new() };
    let at = |(inviter, addresses)| Invitation { cluster, inviter, invitation, secret: secret.clone(), addresses };
    members.into_iter().take(MEMBERS_MAX).map(at).collect()
}

/// Adds relays to the token of a counted invitation.
pub fn with_relays(token: String, relays: &[SocketAddr]) -> String {
    let relays = relays.iter().take(RELAYS_MAX).map(SocketAddr::to_string).collect();
    Contents::of(&token).map_or(token, |contents| to_token(&Contents { relays, ..contents }))
}

/// Returns the addresses of a token's relays.
pub fn relays(token: &str) -> Vec<SocketAddr> {
    let relays = Contents::of(token).into_iter().flat_map(|contents| contents.relays);
    relays.filter_map(|address| address.parse().ok()).take(RELAYS_MAX).collect()
}

/// Adds the cluster's task range to a token.
#[doc(hidden)]
pub fn with_task_range(token: String, range: Range) -> String {
    let task_range = Some(range).filter(|range| *range != Range::DEFAULT);
    Contents::of(&token).map_or(token, |contents| to_token(&Contents { task_range, ..contents }))
}

/// Returns the task range of a token's cluster.
#[doc(hidden)]
pub fn task_range(token: &str) -> Range {
    Contents::of(token).and_then(|contents| contents.task_range).unwrap_or_default()
}

/// The reason why a token is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("not a join token: tokens start with `{PREFIX}`; create one with `rialto invite create` on a member")]
    NotAToken,
    #[error(
        "the token starts with `{0}.`, but this version supports only `{PREFIX}`; use the same version on both \
             machines"
    )]
    Version(String),
    #[error("the token is longer than {TOKEN_CHARS_MAX} characters")]
    TooLong,
    #[error("the token contains the invalid character {0:?}; copy the whole token and nothing else")]
    Character(char),
    #[error("the token is truncated or corrupt; copy the whole token again")]
    Damaged,
    #[error("the token contains the address {0:?}, which is not IP:PORT")]
    Address(String),
    #[error("the token contains {0} addresses; it must contain 1 to {ADDRESSES_MAX}")]
    Addresses(usize),
}

/// Computes the checksum that detects copying errors.
fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut first = [0; CHECKSUM_BYTES];
    first.copy_from_slice(&blake3::hash(bytes).as_bytes()[..CHECKSUM_BYTES]);
    first
}

fn to_token(contents: &impl Serialize) -> String {
    let mut bytes = wire::encode(contents);
    let check = checksum(&bytes);
    bytes.extend(check);
    format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
}

/// Checks a token's form and checksum, and returns its encoded contents.
fn payload(text: &str) -> Result<Vec<u8>, TokenError> {
    let text = text.trim();
    if text.len() > TOKEN_CHARS_MAX {
        return Err(TokenError::TooLong);
    }
    let Some(body) = text.strip_prefix(PREFIX) else {
        let version = text.split_once('.').map(|(version, _)| version).filter(|version| {
            let number = version.strip_prefix("rialto").unwrap_or_default();
            !number.is_empty() && number.len() <= 4 && number.bytes().all(|digit| digit.is_ascii_digit())
        });
        return Err(version.map_or(TokenError::NotAToken, |version| TokenError::Version(version.to_string())));
    };
    let stray = |c: &char| !(c.is_ascii_alphanumeric() || matches!(c, '-' | '_'));
    if let Some(stray) = body.chars().find(stray) {
        return Err(TokenError::Character(stray));
    }
    let bytes = URL_SAFE_NO_PAD.decode(body).map_err(|_| TokenError::Damaged)?;
    let (bytes, check) = bytes.split_last_chunk::<CHECKSUM_BYTES>().ok_or(TokenError::Damaged)?;
    if *check != checksum(bytes) {
        return Err(TokenError::Damaged);
    }
    Ok(bytes.to_vec())
}

impl Invitation {
    /// Encodes the invitation as a token.
    pub fn encode(&self) -> String {
        to_token(self)
    }

    /// Parses a token, ignoring surrounding whitespace.
    pub fn parse(text: &str) -> Result<Self, TokenError> {
        let invitation: Invitation = wire::decode(&payload(text)?).map_err(|_| TokenError::Damaged)?;
        if !(1..=ADDRESSES_MAX).contains(&invitation.addresses.len()) {
            return Err(TokenError::Addresses(invitation.addresses.len()));
        }
        match invitation.addresses.iter().find(|address| address.parse::<SocketAddr>().is_err()) {
            Some(address) => Err(TokenError::Address(address.clone())),
            None => Ok(invitation),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn invitation() -> Invitation {
        Invitation {
            cluster: ClusterId([1; 16]),
            inviter: PeerId([2; 32]),
            invitation: InvitationId([3; 16]),
            secret: Secret([0xab; 32]),
            addresses: vec!["10.0.0.1:7400".into(), "[fd00::1]:7400".into()],
        }
    }

    #[test]
    fn each_invalid_token_has_its_own_error() {
        let token = invitation().encode();
        assert_eq!(Invitation::parse(&format!("  {token}\n")), Ok(invitation()));
        for cut in PREFIX.len()..token.len() {
            assert_eq!(Invitation::parse(&token[..cut]), Err(TokenError::Damaged), "cut at {cut}");
        }
        let bad = |text: &str| Invitation::parse(text).unwrap_err();
        assert_eq!(bad(""), TokenError::NotAToken);
        assert_eq!(bad("hello.world"), TokenError::NotAToken);
        assert_eq!(bad("rialto.x"), TokenError::NotAToken);
        assert_eq!(bad("rialto2.abc"), TokenError::Version("rialto2".into()));
        assert_eq!(bad(&format!("{token}!")), TokenError::Character('!'));
        assert_eq!(bad(&format!("{PREFIX}{}", "A".repeat(TOKEN_CHARS_MAX))), TokenError::TooLong);
        let with = |addresses: Vec<String>| bad(&Invitation { addresses, ..invitation() }.encode());
        assert_eq!(with(vec![]), TokenError::Addresses(0));
        assert_eq!(with(vec!["host:1".into()]), TokenError::Address("host:1".into()));
    }

    #[test]
    fn the_largest_reusable_token_fits_and_names_other_members() {
        let addresses = vec!["[ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff%4294967295]:65535".to_string(); ADDRESSES_MAX];
        let first = Invitation { addresses: addresses.clone(), ..invitation() };
        assert_eq!(alternatives(&first.encode()), []);
        let range = "192.168.240.0/20".parse().unwrap();
        let (token, count) = with_members(
            with_task_range(first.encode(), range),
            (10..30).map(|n| (PeerId([n; 32]), addresses.clone())).collect(),
        );
        assert_eq!((Invitation::parse(&token), count), (Ok(first.clone()), 9));
        assert_eq!((task_range(&token), task_range(&first.encode())), (range, Range::DEFAULT));
        let others = alternatives(&token);
        let second = Invitation { inviter: PeerId([10; 32]), addresses: addresses[..3].to_vec(), ..first };
        assert_eq!((others.len(), &others[0]), (8, &second));
    }

    #[test]
    fn a_token_with_relays_is_still_an_invitation() {
        let (plain, relay) = (invitation().encode(), SocketAddr::from(([203, 0, 113, 7], 7400)));
        assert_eq!((with_relays(plain.clone(), &[]), relays(&plain)), (plain.clone(), Vec::new()));
        let token = with_relays(plain, &[relay; 20]);
        assert_eq!((Invitation::parse(&token), relays(&token)), (Ok(invitation()), vec![relay; RELAYS_MAX]));
        assert_eq!(alternatives(&token), []);
    }

    #[test]
    fn the_secret_is_never_shown() {
        let shown = format!("{:?}", invitation());
        assert!(!shown.contains("171") && !shown.contains("ab, ab") && shown.contains("Secret(…)"), "{shown}");
        assert_ne!(Secret([1; 32]).hash(), Secret([2; 32]).hash());
    }

    proptest! {
        #[test]
        fn any_invitation_round_trips(
            cluster: [u8; 16], inviter: [u8; 32], id: [u8; 16], secret: [u8; 32],
            addresses in prop::collection::vec(any::<SocketAddr>(), 1..=ADDRESSES_MAX),
        ) {
            let invitation = Invitation {
                cluster: ClusterId(cluster),
                inviter: PeerId(inviter),
                invitation: InvitationId(id),
                secret: Secret(secret),
                addresses: addresses.iter().map(|address| address.to_string()).collect(),
            };
            prop_assert_eq!(Invitation::parse(&invitation.encode()), Ok(invitation));
        }

        #[test]
        fn parsing_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..400), text in ".{0,200}") {
            let _ = Invitation::parse(&text);
            let _ = Invitation::parse(&format!("{PREFIX}{text}"));
            let _ = Invitation::parse(&format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes)));
        }

        #[test]
        fn every_flipped_byte_is_found(at in 0usize..400, with: u8, more in prop::collection::vec(any::<u8>(), 0..4)) {
            let token = invitation().encode();
            let mut bytes = URL_SAFE_NO_PAD.decode(token.strip_prefix(PREFIX).unwrap()).unwrap();
            let at = at % bytes.len();
            prop_assume!(bytes[at] != with || !more.is_empty());
            bytes[at] = with;
            bytes.extend(more);
            let damaged = Invitation::parse(&format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes)));
            prop_assert_eq!(damaged, Err(TokenError::Damaged));
        }
    }
}
