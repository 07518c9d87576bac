//! Formats borderless tables.

use comfy_table::{ContentArrangement, Table, presets};

use crate::namespace::in_suggestions;
use crate::output::one_line;

/// Formats rows under a header. A column listed in `optional` is omitted if all its cells are empty.
pub fn table(header: &[&str], optional: &[&str], rows: &[Vec<String>]) -> String {
    let shown: Vec<usize> = (0..header.len())
        .filter(|at| {
            !optional.contains(&header[*at]) || rows.iter().any(|row| row.get(*at).is_some_and(|c| !c.is_empty()))
        })
        .collect();
    let pick = |row: &[String]| -> Vec<String> {
        shown.iter().map(|at| row.get(*at).map(|cell| in_suggestions(&one_line(cell))).unwrap_or_default()).collect()
    };
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(shown.iter().map(|at| header[*at]));
    for row in rows {
        table.add_row(pick(row));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.lines().map(|line| line.trim_end().to_string() + "\n").collect()
}

/// Formats one name and value per line, with the values aligned.
pub fn pairs(pairs: &[(&str, String)]) -> String {
    let width = pairs.iter().map(|(name, _)| name.len()).max().unwrap_or(0) + 2;
    pairs.iter().map(|(name, value)| format!("{name:width$}{}\n", one_line(value))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_is_plain_text() {
        let row = |cells: [&str; 3]| cells.map(String::from).to_vec();
        let shown = table(&["NAME", "NOTE", "AGE"], &["NOTE"], &[row(["web", "", "5s"]), row(["a\nb", "", "12d"])]);
        assert_eq!(shown, "NAME  AGE\nweb   5s\na b   12d\n");
    }
}
