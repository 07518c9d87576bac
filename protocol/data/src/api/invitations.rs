//! Response types for listing and revoking invitations.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The response of `GET /v1/invitations`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct Invitations {
    /// The open invitations, in the order in which they expire.
    pub invitations: Vec<InvitationRow>,
    /// Messages about invitations that cannot be listed.
    #[serde(default)]
    pub remarks: Vec<String>,
}

/// An open invitation. It never contains the token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct InvitationRow {
    /// The id in hexadecimal.
    pub id: String,
    /// The name of the machine that issued it.
    pub inviter: String,
    pub reusable: bool,
    /// `None` for a reusable invitation.
    pub uses_left: Option<u32>,
    /// The time in RFC 3339.
    pub expires_at: String,
    /// The names of the members that joined with it.
    pub machines: Vec<String>,
}

/// The response of `POST /v1/invitations`: the fields of [`Invited`](super::Invited), and the invitation's id and type.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct IssuedInvitation {
    /// The join token (`rialto1.…`). Any machine that has it can join.
    pub token: String,
    pub expires_at: String,
    /// 0 for a reusable invitation.
    pub uses: u32,
    /// The id in hexadecimal. A peer of protocol 2 does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    #[serde(default)]
    pub reusable: bool,
    /// The number of members whose addresses the token contains.
    #[serde(default)]
    pub contacts: u32,
    /// Whether the token leads only to private addresses, which a machine on another network cannot reach.
    #[serde(default)]
    pub private_only: bool,
}

/// The response of `DELETE /v1/invitations/{invitation}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct RevokedInvitation {
    /// The id in hexadecimal.
    pub id: String,
    /// `false` if the invitation was already revoked.
    pub changed: bool,
    /// The names of the members that joined with it. They stay in the cluster.
    pub machines: Vec<String>,
}
