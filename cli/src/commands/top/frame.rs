//! Lays out a snapshot as lines of text.

use super::keys::Key;
use super::snapshot::{Machine, Snapshot, Task};
use crate::args::TopOrder;
use crate::commands::ps;
use crate::{human, table};

const MACHINE_HEADER: [&str; 7] = ["MACHINE", "STATE", "TASKS", "CPU USED", "RESERVED", "MEMORY USED", "RESERVED"];
const TASK_HEADER: [&str; 11] = [
    "NAMESPACE",
    "TASK",
    "STATE",
    "TIER",
    "MACHINE",
    "CPU",
    "MEMORY",
    "RESTARTS",
    "AGE",
    "NET R/S PER SECOND",
    "REASON",
];
/// The columns that are omitted when they are empty.
const OPTIONAL: [&str; 4] = ["NAMESPACE", "TIER", "NET R/S PER SECOND", "REASON"];
const NO_TASKS: &str = "No tasks. Start one with `rialto run` or `rialto deploy`.";
const BAR_WIDTH: u64 = 8;

/// One row of the screen.
#[derive(Debug, Default)]
pub struct Line {
    pub text: String,
    pub is_heading: bool,
}

impl Line {
    fn plain(text: impl Into<String>) -> Self {
        Self { text: text.into(), is_heading: false }
    }
}

/// The order of the rows and the visible part of the tasks.
#[derive(Debug)]
pub struct Viewport {
    pub order: TopOrder,
    /// The index of the first visible task.
    first: usize,
    /// The number of tasks that the last screen had room for.
    page: usize,
}

impl Viewport {
    pub fn new(order: TopOrder) -> Self {
        Self { order, first: 0, page: 1 }
    }

    pub fn press(&mut self, key: Key) {
        match key {
            Key::Sort(order) => (self.order, self.first) = (order, 0),
            Key::Up => self.first = self.first.saturating_sub(1),
            Key::Down => self.first = self.first.saturating_add(1),
            Key::PageUp => self.first = self.first.saturating_sub(self.page),
            Key::PageDown => self.first = self.first.saturating_add(self.page),
            Key::Home => self.first = 0,
            Key::End => self.first = usize::MAX,
            Key::Quit => {}
        }
    }

    /// Returns exactly `height` lines. The machines get at most a third of them.
    pub fn lines(&mut self, snapshot: &Snapshot, height: usize) -> Vec<Line> {
        let mut lines = vec![Line::plain(summary(snapshot)), Line::plain(warning(&snapshot.warnings))];
        let (shown, hidden) = snapshot.machines.split_at(snapshot.machines.len().min((height / 3).max(1)));
        lines.extend(with_heading(&machine_table(shown)));
        lines.push(Line::plain(if hidden.is_empty() { String::new() } else { format!("and {} more", hidden.len()) }));

        // The tasks' heading and the footer take two lines.
        self.page = height.saturating_sub(lines.len() + 2).max(1);
        let total = snapshot.tasks.len();
        self.first = self.first.min(total.saturating_sub(self.page));
        let end = total.min(self.first + self.page);
        match total {
            0 => lines.push(Line::plain(NO_TASKS)),
            _ => lines.extend(with_heading(&task_table(&snapshot.tasks[self.first..end], snapshot.as_of))),
        }
        lines.resize_with(height.saturating_sub(1), Line::default);
        let order = match self.order {
            TopOrder::Cpu => "CPU",
            TopOrder::Memory => "memory",
            TopOrder::Name => "name",
        };
        let position = format!("Tasks {}-{end} of {total} by {order}", total.min(self.first + 1));
        lines.push(Line::plain(format!("{position}. Keys: c CPU, m memory, n name, arrows, q quit")));
        lines
    }
}

/// Formats all of a snapshot, for output that is not interactive.
pub fn whole(snapshot: &Snapshot) -> String {
    let tasks = if snapshot.tasks.is_empty() { NO_TASKS.into() } else { task_table(&snapshot.tasks, snapshot.as_of) };
    format!("{}\n\n{}\n{tasks}", summary(snapshot), machine_table(&snapshot.machines))
}

fn with_heading(table: &str) -> impl Iterator<Item = Line> {
    table.lines().enumerate().map(|(index, text)| Line { text: text.into(), is_heading: index == 0 })
}

fn summary(Snapshot { machines, tasks, .. }: &Snapshot) -> String {
    let up = machines.iter().filter(|machine| machine.row.state != "down").count();
    let in_state = |state: &str| tasks.iter().filter(|task| task.row.state == state).count();
    let (running, pending) = (in_state("running"), in_state("pending"));
    let cores = machines.iter().map(|machine| machine.used.cpu_millis).sum::<u64>() as f64 / 1e3;
    let memory = human::bytes(machines.iter().map(|machine| machine.used.memory_bytes).sum());
    let known = machines.len();
    let spare = tasks.iter().filter(|task| task.tier.is_some()).filter_map(|task| task.stats.as_ref());
    let spare = spare.map(|stats| (stats.cpu_millis, stats.memory_bytes)).reduce(|a, b| (a.0 + b.0, a.1 + b.1));
    let spare = spare.map_or_else(String::new, |(millis, bytes)| {
        format!(" (spare: {:.2}, {})", millis as f64 / 1e3, human::bytes(bytes))
    });
    format!(
        "Machines: {up} of {known} up. Tasks: {running} running, {pending} pending. Used: {cores:.2} cores, {memory}{spare}"
    )
}

fn warning(warnings: &[String]) -> String {
    match warnings {
        [] => String::new(),
        [only] => format!("Warning: {only}"),
        [first, ..] => format!("Warning 1 of {}: {first}", warnings.len()),
    }
}

fn machine_table(machines: &[Machine]) -> String {
    let cells = |Machine { row, used }: &Machine| {
        let reserved = |total: u64, free: u64| format!("{}%", percent(total.saturating_sub(free), total));
        vec![
            row.name.clone(),
            row.state.clone(),
            used.tasks.to_string(),
            bar(used.cpu_millis, row.cpu_millis),
            reserved(row.cpu_millis, row.cpu_millis_free),
            bar(used.memory_bytes, row.memory_bytes),
            reserved(row.memory_bytes, row.memory_bytes_free),
        ]
    };
    table::table(&MACHINE_HEADER, &[], &machines.iter().map(cells).collect::<Vec<_>>())
}

fn task_table(tasks: &[Task], now: u64) -> String {
    let cells = |Task { namespace, row, tier, restarts, stats, network_rates }: &Task| {
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
        let rates = |(received, sent): (u64, u64)| format!("{} / {}", human::bytes(received), human::bytes(sent));
        vec![
            namespace.clone().unwrap_or_default(),
            row.task.clone(),
            ps::state(row),
            ps::tier_cell(*tier),
            or_dash(row.machine.clone()),
            or_dash(stats.as_ref().map(|stats| format!("{:.1}%", stats.cpu_millis as f64 / 10.0))),
            or_dash(stats.as_ref().map(|stats| human::bytes(stats.memory_bytes))),
            restarts.to_string(),
            or_dash(row.started_at.as_ref().and_then(|at| human::age(at, now))),
            network_rates.map(rates).unwrap_or_default(),
            row.reason.as_deref().map(human::reasons).unwrap_or_default(),
        ]
    };
    table::table(&TASK_HEADER, &OPTIONAL, &tasks.iter().map(cells).collect::<Vec<_>>())
}

fn percent(part: u64, whole: u64) -> u64 {
    part.saturating_mul(100).saturating_add(whole / 2).checked_div(whole).unwrap_or(0)
}

/// Draws a bar such as `[||      ]  25%`. Tasks can use more than their machine offers.
fn bar(used: u64, capacity: u64) -> String {
    let percent = percent(used, capacity);
    let filled = (percent.min(100) * BAR_WIDTH).div_ceil(100);
    format!("[{}{}] {percent:3}%", "|".repeat(filled as usize), " ".repeat((BAR_WIDTH - filled) as usize))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn snapshot(machines: usize, tasks: usize) -> Snapshot {
        let machine = |number: usize| {
            let row = json!({
                "name": format!("m{number}"), "id": "", "state": if number == 900 { "down" } else { "alive" },
                "cpu_millis": 0, "memory_bytes": 8, "cpu_millis_free": 0, "memory_bytes_free": 6,
                "labels": {}, "version": "", "age_seconds": 0,
            });
            Machine { row: from_value(row).unwrap(), used: Default::default() }
        };
        let task = |slot: usize| {
            let row = json!({
                "task": format!("a.b.{slot}"), "app": "a", "service": "b", "slot": slot.to_string(),
                "state": "pending", "ports": [], "attempt": 0, "reason": "one\nline",
            });
            Task {
                namespace: None,
                row: from_value(row).unwrap(),
                tier: None,
                restarts: 0,
                stats: None,
                network_rates: None,
            }
        };
        let (machines, tasks) = ((1..=machines).map(machine).collect(), (1..=tasks).rev().map(task).collect());
        let mut snapshot = Snapshot { machines, tasks, ..Snapshot::default() };
        snapshot.sort(TopOrder::Cpu);
        snapshot
    }

    #[test]
    fn a_large_cluster_fits_the_screen_and_scrolls() {
        let (snapshot, mut view) = (snapshot(1_000, 100), Viewport::new(TopOrder::Cpu));
        let lines = view.lines(&snapshot, 24);
        assert!(lines[3].text.starts_with("m900") && lines[11].text == "and 992 more", "{lines:#?}");
        for (key, first) in [(Key::Up, 1), (Key::PageDown, 11), (Key::End, 91), (Key::Down, 91), (Key::Up, 90)] {
            view.press(key);
            let lines = view.lines(&snapshot, 24);
            assert!(lines[13].text.starts_with(&format!("a.b.{first} ")), "{key:?}: {lines:#?}");
            assert!(lines[23].text.starts_with(&format!("Tasks {first}-{} of 100", first + 9)), "{key:?}: {lines:#?}");
        }
    }

    #[test]
    fn every_height_is_filled_exactly() {
        for (height, (machines, tasks)) in (1..16).flat_map(|height| [(height, (0, 0)), (height, (3, 5))]) {
            assert_eq!(Viewport::new(TopOrder::Name).lines(&snapshot(machines, tasks), height).len(), height);
        }
    }

    #[test]
    fn a_bar_never_overflows() {
        assert_eq!([bar(1, 4), bar(9, 4), bar(9, 0)], ["[||      ]  25%", "[||||||||] 225%", "[        ]   0%"]);
    }
}
