//! A block of terminal lines that is redrawn in place.

use std::io::{self, Write};

use crate::output::{end_silence, one_line};
use crate::terminal;

/// The block on stderr. The cursor stays below it, so later messages do not overwrite it.
#[derive(Debug, Default)]
pub struct LiveView {
    /// The number of lines currently drawn.
    lines: usize,
}

impl LiveView {
    /// Returns the maximum number of lines: the terminal's height, less the cursor's line.
    pub fn height() -> usize {
        usize::from(terminal::size().rows).saturating_sub(1).max(1)
    }

    /// Redraws the block, ignoring write errors.
    pub fn draw(&mut self, lines: &[String]) {
        let text = self.over(lines, usize::from(terminal::size().columns), Self::height());
        let _ = io::stderr().lock().write_all(text.as_bytes());
        end_silence();
    }

    /// Returns the escape sequences that replace the current block and clear any leftover text.
    fn over(&mut self, lines: &[String], columns: usize, height: usize) -> String {
        let up = if self.lines == 0 { String::new() } else { format!("\x1b[{}A", self.lines) };
        self.lines = lines.len().min(height);
        let shown = lines.iter().take(height).map(|line| format!("{}\x1b[K\r\n", cut(&one_line(line), columns)));
        format!("\r{up}{}\x1b[J", shown.collect::<String>())
    }
}

/// Truncates a line to the terminal's width. A wrapped line would offset every later redraw.
pub fn cut(line: &str, columns: usize) -> String {
    // Some characters are two columns wide, and none is wider.
    let places = |c: char| if c < '\u{1100}' || ('\u{2500}'..'\u{2580}').contains(&c) { 1 } else { 2 };
    if line.chars().map(places).sum::<usize>() <= columns {
        return line.into();
    }
    let mut left = columns.saturating_sub(2);
    let fits = |c: &char| {
        let fits = places(*c) <= left;
        left = left.saturating_sub(places(*c));
        fits
    };
    line.chars().take_while(fits).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redraw_overwrites_the_previous_lines() {
        let mut live_view = LiveView::default();
        let lines = |lines: &[&str]| lines.iter().map(|line| line.to_string()).collect::<Vec<_>>();
        assert_eq!(live_view.over(&lines(&["a", "b"]), 80, 10), "\ra\x1b[K\r\nb\x1b[K\r\n\x1b[J");
        assert_eq!(live_view.over(&lines(&["c"]), 80, 10), "\r\x1b[2Ac\x1b[K\r\n\x1b[J");
        assert_eq!(live_view.over(&lines(&["d", "e", "f"]), 80, 2), "\r\x1b[1Ad\x1b[K\r\ne\x1b[K\r\n\x1b[J");
    }

    #[test]
    fn long_lines_are_truncated() {
        assert_eq!(cut("├─ web 1/2", 10), "├─ web 1/2");
        assert_eq!(cut("├─ web 1/2", 9), "├─ web …");
        assert_eq!(cut("日本日本", 7), "日本…");
        assert_eq!(cut("abc", 0), "…");
    }
}
