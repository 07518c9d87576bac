//! Keeps the last lines of each task.

use std::collections::BTreeMap;

use memchr::memchr_iter;

use super::Excerpt;

/// The memory that an excerpt needs apart from its lines, in bytes.
const OVERHEAD_BYTES: usize = 256;

/// The last lines of each task, by time. Excerpts may arrive in any order.
pub struct Tail {
    lines_max: usize,
    tasks: BTreeMap<String, Kept>,
    arrivals: u64,
    bytes: usize,
}

#[derive(Default)]
struct Kept {
    /// By time and order of arrival, each excerpt with its number of lines.
    excerpts: BTreeMap<(u64, u64), (Excerpt, usize)>,
    lines: usize,
}

impl Tail {
    pub fn new(lines_max: usize) -> Self {
        Self { lines_max, tasks: BTreeMap::new(), arrivals: 0, bytes: 0 }
    }

    pub fn add(&mut self, excerpt: Excerpt) {
        let lines = memchr_iter(b'\n', &excerpt.data).count() + usize::from(!excerpt.data.ends_with(b"\n"));
        let kept = self.tasks.entry(excerpt.task.clone()).or_default();
        self.bytes += excerpt.data.len() + OVERHEAD_BYTES;
        self.arrivals += 1;
        kept.lines += lines;
        kept.excerpts.insert((excerpt.at, self.arrivals), (excerpt, lines));
        while let Some(oldest) = kept.excerpts.first_entry()
            && kept.lines - oldest.get().1 >= self.lines_max
        {
            let (excerpt, lines) = oldest.remove();
            kept.lines -= lines;
            self.bytes -= excerpt.data.len() + OVERHEAD_BYTES;
        }
    }

    /// The approximate memory in use.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the lines, in order for each task.
    pub fn finish(self) -> Vec<Excerpt> {
        let mut all = Vec::new();
        for Kept { excerpts, lines } in self.tasks.into_values() {
            let mut surplus = lines.saturating_sub(self.lines_max);
            for (mut excerpt, _) in excerpts.into_values() {
                let cut = memchr_iter(b'\n', &excerpt.data).take(std::mem::take(&mut surplus)).last();
                excerpt.data.drain(..cut.map_or(0, |end| end + 1));
                all.push(excerpt);
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_task_keeps_its_newest_lines() {
        let added = [("a", 5, "4\n5"), ("b", 9, "x\n"), ("a", 1, "1\n"), ("a", 2, "2\n3\n")];
        for (lines, expected) in [(0, ""), (1, "5x\n"), (3, "3\n4\n5x\n"), (9, "1\n2\n3\n4\n5x\n")] {
            let mut tail = Tail::new(lines);
            added.iter().for_each(|(task, at, text)| tail.add(Excerpt::new(task, "stdout", *at, (*text).into())));
            assert_eq!(tail.bytes() == 0, lines == 0);
            let kept: Vec<u8> = tail.finish().into_iter().flat_map(|excerpt| excerpt.data).collect();
            assert_eq!(String::from_utf8(kept).unwrap(), expected);
        }
    }
}
