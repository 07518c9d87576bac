//! Describes network faults and renders them as nftables rules.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use rialto_protocol::model::Range;

/// The active faults, by machine index. Each applies in one direction: (from, to).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    cuts: BTreeSet<(usize, usize)>,
    loss: BTreeMap<(usize, usize), u8>,
    whole: bool,
    /// The pairs between which only packets with a machine's own source address pass.
    filtered: BTreeSet<(usize, usize)>,
}

impl Faults {
    /// Drops all packets from one machine to another. The reverse direction stays open.
    pub fn cut_one_way(&mut self, from: usize, to: usize) {
        self.cuts.insert((from, to));
    }

    /// Drops all packets between two machines.
    pub fn cut(&mut self, a: usize, b: usize) {
        self.cut_one_way(a, b);
        self.cut_one_way(b, a);
    }

    /// Drops `percent` of the packets from one machine to another. Zero removes the fault.
    pub fn lose(&mut self, from: usize, to: usize, percent: u8) {
        match percent {
            0 => self.loss.remove(&(from, to)),
            _ => self.loss.insert((from, to), percent.min(100)),
        };
    }

    /// Drops IP fragments, as many firewalls do.
    pub fn lose_fragments(&mut self) {
        self.whole = true;
    }

    /// Drops the packets between two machines that have a source address in the task range, as most clouds do.
    pub fn filter_sources(&mut self, a: usize, b: usize) {
        self.filtered.extend([(a, b), (b, a)]);
    }

    /// Removes the cuts and the loss between two machines.
    pub fn heal(&mut self, a: usize, b: usize) {
        for pair in [(a, b), (b, a)] {
            self.cuts.remove(&pair);
            self.loss.remove(&pair);
        }
    }

    /// The bridge's complete ruleset. It is loaded as one transaction, so a partition never applies partly.
    pub fn rules(&self) -> String {
        // Declaring the table first lets the deletion succeed when the table does not exist yet.
        let mut rules = String::from("table bridge lab\ndelete table bridge lab\ntable bridge lab {\n");
        rules.push_str("  chain forward {\n    type filter hook forward priority 0; policy accept;\n");
        if self.whole {
            rules.push_str("    ether type ip ip frag-off & 0x3fff != 0 drop\n");
        }
        for (from, to) in &self.cuts {
            writeln!(rules, "    iifname \"{}\" oifname \"{}\" drop", port(*from), port(*to)).ok();
        }
        for (from, to) in &self.filtered {
            let ends = format!("iifname \"{}\" oifname \"{}\"", port(*from), port(*to));
            writeln!(rules, "    {ends} ether type ip ip saddr {} drop", Range::DEFAULT).ok();
        }
        for ((from, to), percent) in &self.loss {
            let ends = format!("iifname \"{}\" oifname \"{}\"", port(*from), port(*to));
            writeln!(rules, "    {ends} numgen random mod 100 < {percent} drop").ok();
        }
        rules.push_str("  }\n}\n");
        rules
    }
}

/// The name of a machine's port on the bridge.
pub(crate) fn port(machine: usize) -> String {
    format!("m{}", machine + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_adds_two_rules_and_healing_removes_both() {
        let whole = Faults::default().rules();
        let mut faults = Faults::default();
        faults.cut(0, 2);
        let rules = faults.rules();
        assert!(rules.contains(r#"iifname "m1" oifname "m3" drop"#), "{rules}");
        assert!(rules.contains(r#"iifname "m3" oifname "m1" drop"#), "{rules}");
        faults.heal(2, 0);
        assert_eq!(faults.rules(), whole);
    }

    #[test]
    fn loss_is_one_way_and_ends_at_zero() {
        let mut faults = Faults::default();
        faults.lose(1, 0, 20);
        let rules = faults.rules();
        assert!(rules.contains(r#"iifname "m2" oifname "m1" numgen random mod 100 < 20 drop"#), "{rules}");
        assert!(!rules.contains(r#"iifname "m1" oifname "m2""#), "{rules}");
        faults.lose(1, 0, 0);
        assert_eq!(faults, Faults::default());
    }
}
