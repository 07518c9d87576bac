//! Identity providers, and the rules that turn an identity into a token.
//!
//! | Module | Contents |
//! |---|---|
//! | `api` | The requests and responses |
//! | `claims` | The comparison of claims with a rule, and the explanation of a refusal |
//! | `provider` | A provider's settings |
//! | `rules` | Rules, the access that they give to a set of claims, and the user's name |

mod api;
mod claims;
mod provider;
mod rules;
#[cfg(test)]
mod tests;

pub use api::{
    SignInCode, SignInExchange, SignInOptions, SignInStart, SignedIn, SsoProviderBody, SsoProviderRow, SsoProviders,
    SsoRemoval, SsoRuleRow,
};
pub use provider::{GOOGLE, Provider, SsoProviderSpec};
pub use rules::{Claims, Rule, SsoAccess, SsoRuleBody, decide, user_name};
