//! Once partitions heal, every member refuses a token if it or a token that created it was revoked or was signed by a
//! machine that was removed without keeping its tokens. Every member accepts all other tokens.
//!
//! The oracle uses the acknowledged operations. It reads no record, and ignores the ancestors that a token lists.

use std::iter::successors;

use rialto_protocol::model::token::Grant;

use super::settles::{DIFFERENCES_MAX, look};
use crate::World;

/// A token that a peer has acknowledged.
#[derive(Debug)]
pub(crate) struct Issued {
    pub grant: Grant,
    /// The machine that signed it.
    pub machine: usize,
    /// The number of the token that created it.
    pub parent: Option<usize>,
    /// `None` if a revocation got no response.
    pub is_revoked: Option<bool>,
}

/// The operations so far.
#[derive(Debug, Default)]
pub(crate) struct TokenOracle {
    pub issued: Vec<Issued>,
    pub removed: Option<usize>,
}

impl TokenOracle {
    /// Whether a token must be accepted, or `None` if that is unknown.
    fn is_valid(&self, token: &Issued) -> Option<bool> {
        let lineage = || successors(Some(token), |one| Some(&self.issued[one.parent?]));
        if lineage().any(|one| one.is_revoked == Some(true) || self.removed == Some(one.machine)) {
            return Some(false);
        }
        lineage().all(|one| one.is_revoked.is_some()).then_some(true)
    }

    /// Compares the decisions of `readers` with the operations.
    pub fn differences(&self, world: &World, readers: &[usize]) -> Vec<String> {
        let mut found = Vec::new();
        for (at, checker) in readers.iter().filter_map(|at| Some((at, look(world, *at)?.token_checker()))) {
            for token in &self.issued {
                match (self.is_valid(token), checker.check(&token.grant, 0)) {
                    (Some(false), Ok(())) => {
                        found.push(format!("m{at} accepts the invalid token {:?}", token.grant.id))
                    }
                    (Some(true), Err(fault)) => found.push(format!("m{at} refuses {:?}: {fault}", token.grant.id)),
                    _ => {}
                }
            }
        }
        found.truncate(DIFFERENCES_MAX);
        found
    }
}
