//! Resolves the names and id prefixes that users give. A lookup never chooses among several matches.

use super::{ClaimAt, Reach, View};
use crate::api::{MachineRow, listed};
use crate::base::ids::PeerId;
use crate::model::namespace::qualify;

/// Minimum length of a prefix of a machine's or an invitation's id.
pub(super) const ID_DIGITS_MIN: usize = 6;
/// Minimum length of a prefix of a claim id.
const CLAIM_DIGITS_MIN: usize = 8;
/// The number of digits of a machine's id that a message shows.
const ID_DIGITS_SHOWN: usize = 12;

/// A name does not identify exactly one object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LookupError {
    #[error("{kind} {name} not found")]
    Missing { kind: &'static str, name: String },
    /// Each of the `candidates` starts with an id that selects it.
    #[error("{name} matches several {kind}s: {}", listed(.candidates.iter().cloned()))]
    Ambiguous { kind: &'static str, name: String, candidates: Vec<String> },
}

impl LookupError {
    /// Returns the only match, or the error for none or several.
    ///
    /// # Errors
    ///
    /// Fails unless `matches` has exactly one element.
    pub fn only<T>(
        kind: &'static str,
        name: &str,
        mut matches: Vec<T>,
        describe: impl Fn(&T) -> String,
    ) -> Result<T, Self> {
        if matches.len() > 1 {
            return Err(Self::Ambiguous {
                kind,
                name: name.into(),
                candidates: matches.iter().map(describe).collect(),
            });
        }
        matches.pop().ok_or_else(|| Self::Missing { kind, name: name.into() })
    }
}

/// The machines that a request can act on. A machine that it cannot act on does not make a name ambiguous.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Eligible {
    /// Every member.
    Any,
    /// The machines that are up, because the request is forwarded to the machine.
    Up,
    /// The machines that can be removed without force.
    Removable,
}

/// Selects a machine among `rows` by name, id or id prefix. If no match is eligible, a single one is still returned,
/// so that the request can explain why it fails.
fn select(rows: Vec<MachineRow>, name: &str, eligible: Eligible) -> Result<MachineRow, LookupError> {
    let by_id = |row: &MachineRow| name.len() >= ID_DIGITS_MIN && row.id.starts_with(name);
    let rank = |row: &MachineRow| match (row.state.as_str(), eligible) {
        _ if row.id == name => 0,
        ("left", _) => 3,
        ("down", Eligible::Up) => 2,
        ("down" | "draining", Eligible::Removable) => 1,
        (_, Eligible::Removable) => 2,
        _ => 1,
    };
    let mut matches: Vec<MachineRow> = rows.into_iter().filter(|row| row.name == name || by_id(row)).collect();
    let best = matches.iter().map(rank).min();
    // A draining machine is removable only once its peer has stopped, so it never displaces one that is up.
    let is_draining = |row: &MachineRow| eligible == Eligible::Removable && row.state == "draining";
    let is_certain = best == Some(0) || !matches.iter().any(is_draining);
    matches.retain(|row| if is_certain { Some(rank(row)) == best } else { row.state != "left" });
    LookupError::only("machine", name, matches, |row| {
        let address = row.address.as_ref().map(|address| format!(" at {address}")).unwrap_or_default();
        format!("{} ({}){address}", row.id.get(..ID_DIGITS_SHOWN).unwrap_or(&row.id), row.state)
    })
}

impl View<'_> {
    /// Finds a machine by name, id or id prefix.
    ///
    /// # Errors
    ///
    /// Fails if no machine matches, or if several eligible machines do.
    pub fn find_machine(&self, name: &str, eligible: Eligible) -> Result<(PeerId, MachineRow), LookupError> {
        let row = select(self.machines(), name, eligible)?;
        let missing = || LookupError::Missing { kind: "machine", name: name.into() };
        Ok((PeerId::from_hex(&row.id).ok_or_else(missing)?, row))
    }

    /// Like [`View::claims`], but reports a prefix of several claim ids.
    ///
    /// # Errors
    ///
    /// Fails if `name` is no task's name and matches the ids of several claims.
    pub fn find_claims(&self, name: &str) -> Result<Vec<ClaimAt>, LookupError> {
        let claims = self.claims(name);
        if !claims.is_empty() || name.len() < CLAIM_DIGITS_MIN || !name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(claims);
        }
        let matches = self.claims_within(Reach::Namespace).filter(|entry| entry.claim.id.hex().starts_with(name));
        let candidates: Vec<String> =
            matches.map(|entry| format!("{} ({})", entry.claim.id.hex(), entry.claim.task)).collect();
        match candidates.len() {
            0 | 1 => Ok(claims),
            _ => Err(LookupError::Ambiguous { kind: "claim", name: name.into(), candidates }),
        }
    }

    /// The reachable machines that have an image, each with its digest for the name.
    pub fn image_holders(&self, image: &str) -> Vec<(PeerId, String)> {
        let holders = self.brain.index().images.get(&qualify(self.namespace, image)).into_iter().flatten();
        let is_up = |peer: &PeerId| self.brain.members().state(peer) <= crate::membership::State::Suspect;
        holders.filter(|(peer, _)| is_up(peer)).map(|(peer, held)| (*peer, held.digest.clone())).collect()
    }

    /// The digest that an image name stands for: the one that a user imported or pulled last, or else the only one.
    ///
    /// # Errors
    ///
    /// Fails if no reachable machine has the image, or if machines have different images under this name.
    pub fn find_image(&self, image: &str) -> Result<String, LookupError> {
        let (index, holders) = (self.brain.index(), self.image_holders(image));
        let mut digests: Vec<String> = holders.iter().map(|(_, digest)| digest.clone()).collect();
        digests.sort();
        digests.dedup();
        if let Some(latest) = index
            .image(&qualify(self.namespace, image))
            .filter(|latest| latest.at > 0 && digests.contains(&latest.digest))
        {
            return Ok(latest.digest.clone());
        }
        LookupError::only("image", image, digests, |digest| {
            let machines: Vec<PeerId> = holders.iter().filter(|held| held.1 == *digest).map(|held| held.0).collect();
            format!("{image}@{digest} (on {})", self.brain.state().machine_names(&machines))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(name: &str, digit: char, state: &str) -> MachineRow {
        let row = serde_json::json!({
            "name": name, "id": digit.to_string().repeat(64), "state": state, "address": null, "cpu_millis": 0,
            "memory_bytes": 0, "cpu_millis_free": 0, "memory_bytes_free": 0, "labels": {}, "version": "",
            "age_seconds": 0,
        });
        serde_json::from_value(row).unwrap()
    }

    #[test]
    fn a_name_selects_a_machine_only_if_no_other_is_eligible() {
        let rows = vec![
            row("single", '0', "alive"),
            row("gone", '1', "left"),
            row("reinstalled", '2', "left"),
            row("reinstalled", '3', "down"),
            row("reinstalled", '4', "alive"),
            row("twins", '5', "alive"),
            row("twins", '6', "suspect"),
            row("leaving", '7', "down"),
            row("leaving", '8', "draining"),
            row("drained", '9', "draining"),
            row("drained", 'a', "alive"),
            row("000000", 'b', "alive"),
        ];
        // For each of Any, Up and Removable: the first digit of the id, `?` if ambiguous, or `-` if missing.
        for (name, expected) in [
            ("single", "000"),
            ("gone", "111"),
            ("reinstalled", "?43"),
            ("twins", "???"),
            ("leaving", "?8?"),
            ("drained", "???"),
            ("000000", "???"),
            ("0000000", "000"),
            ("555555", "555"),
            ("55555", "---"),
            ("other", "---"),
        ] {
            let outcome = |eligible| match select(rows.clone(), name, eligible) {
                Ok(row) => row.id.chars().next().unwrap(),
                Err(LookupError::Ambiguous { .. }) => '?',
                Err(LookupError::Missing { .. }) => '-',
            };
            let found = String::from_iter([Eligible::Any, Eligible::Up, Eligible::Removable].map(outcome));
            assert_eq!(found, expected, "{name}");
        }
        let text = select(rows, "twins", Eligible::Up).unwrap_err().to_string();
        assert_eq!(text, "twins matches several machines: 555555555555 (alive), 666666666666 (suspect)");
    }
}
