//! Estimates the number of machines that a set of reservations needs.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::Size;

/// Machines, and the tasks to place on them.
#[derive(Clone, Debug, Default)]
pub struct Packing {
    machines: Vec<Size>,
    tasks: BTreeMap<Size, u64>,
}

impl Packing {
    pub fn add_machine(&mut self, capacity: Size) {
        self.machines.push(capacity);
    }

    pub fn add_task(&mut self, need: Size) {
        *self.tasks.entry(need).or_default() += 1;
    }

    /// Packs by first fit decreasing, and fills the largest machines first. If the machines do not suffice, it adds
    /// copies of the largest. A task that fits no machine counts as one.
    pub fn machines_needed(mut self) -> u64 {
        let most = |part: fn(&Size) -> u64| u128::from(self.machines.iter().map(part).max().unwrap_or(0));
        let (cpu, memory) = (most(|size| size.cpu_millis), most(|size| size.memory_bytes));
        // The shares of the two resources, scaled to a common denominator.
        let shares = |size: &Size| (u128::from(size.cpu_millis) * memory, u128::from(size.memory_bytes) * cpu);
        self.machines.sort_by_key(|size| Reverse(shares(size).0.saturating_add(shares(size).1)));
        let mut tasks: Vec<(Size, u64)> = self.tasks.into_iter().collect();
        tasks.sort_by_key(|(size, _)| Reverse(shares(size).0.max(shares(size).1)));

        let largest = self.machines.first().copied().unwrap_or_default();
        let mut machines: Vec<(Size, bool)> = self.machines.into_iter().map(|free| (free, false)).collect();
        let mut oversized = 0;
        for (need, mut count) in tasks {
            let mut at = 0;
            while count > 0 && (at < machines.len() || largest.covers(need)) {
                if at == machines.len() {
                    machines.push((largest, false));
                }
                let (free, is_used) = &mut machines[at];
                let fit = |free: u64, need: u64| free.checked_div(need).unwrap_or(u64::MAX);
                let taken =
                    count.min(fit(free.cpu_millis, need.cpu_millis)).min(fit(free.memory_bytes, need.memory_bytes));
                free.cpu_millis -= taken * need.cpu_millis;
                free.memory_bytes -= taken * need.memory_bytes;
                *is_used |= taken > 0;
                (count, at) = (count - taken, at + 1);
            }
            oversized += count;
        }
        machines.iter().filter(|(_, is_used)| *is_used).count() as u64 + oversized
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn needed(machines: &[(u64, u64)], tasks: &[(u64, u64)]) -> u64 {
        let mut packing = Packing::default();
        machines.iter().for_each(|(cpu, memory)| packing.add_machine(Size::new(*cpu, *memory)));
        tasks.iter().for_each(|(cpu, memory)| packing.add_task(Size::new(*cpu, *memory)));
        packing.machines_needed()
    }

    #[test]
    fn tasks_are_not_split_and_the_largest_machines_fill_first() {
        assert_eq!(needed(&[(10, 10); 5], &[]), 0);
        assert_eq!(needed(&[(10, 10); 5], &[(1, 6); 3]), 3);
        assert_eq!(needed(&[(10, 10); 5], &[(4, 1), (4, 1), (6, 1), (6, 1)]), 2);
        assert_eq!(needed(&[(4, 4), (4, 4), (16, 16)], &[(4, 4); 3]), 1);
    }

    #[test]
    fn tasks_without_room_need_further_machines() {
        assert_eq!(needed(&[(10, 10)], &[(5, 5); 5]), 3);
        assert_eq!(needed(&[(10, 10)], &[(11, 1), (0, 0)]), 2);
        assert_eq!(needed(&[], &[(1, 1)]), 1);
    }
}
