//! Converts a trace, as spreadsheets save it, into the plain form that [`rialto_sizing::trace::score`] reads.
//!
//! The plain form keeps each row on the line that it has in the file, so the scorer's errors name the right line.

use std::collections::BTreeMap;

/// The columns before the samples: the job's ID and the resource.
const LEADING_COLUMNS: usize = 2;
const SEPARATORS: [u8; 3] = [b'\t', b';', b','];

/// A row with at least one cell, without the empty cells at its end.
struct Row {
    line: usize,
    cells: Vec<String>,
}

impl Row {
    fn resource(&self) -> Option<&'static str> {
        let cell = self.cells.get(1)?;
        ["cpu", "memory"].into_iter().find(|name| cell.eq_ignore_ascii_case(name))
    }

    fn samples(&self) -> &[String] {
        self.cells.get(LEADING_COLUMNS..).unwrap_or_default()
    }

    /// Whether the row is a title or a header. A row of numbers with a misspelled resource is neither.
    fn is_heading(&self) -> bool {
        let names_the_column = self.cells.get(1).is_some_and(|cell| cell.eq_ignore_ascii_case("resource"));
        let has_numbers = self.samples().iter().any(|cell| number(cell).is_some());
        names_the_column || (self.resource().is_none() && !has_numbers)
    }

    /// `index` counts from 0.
    fn error(&self, index: usize, cause: &str) -> String {
        format!("line {}, column {}: {cause}", self.line, index + 1)
    }
}

/// Returns the plain form of a file, or an error with the line, the column and the cause.
pub fn to_plain(file: &[u8]) -> Result<String, String> {
    let text = decode(file)?.replace("\r\n", "\n").replace('\r', "\n");
    let all_rows = split(&text)?;
    let headings = all_rows.iter().take_while(|row| row.is_heading()).count();
    let rows = &all_rows[headings..];
    if rows.is_empty() {
        return Err("no row has a job's ID, cpu or memory, and samples, separated by commas, semicolons or tabs".into());
    }
    let has_decimal_commas = rows.iter().flat_map(Row::samples).any(|cell| has_decimal_comma(cell));
    let mut jobs = BTreeMap::new();
    let mut lines = Vec::new();
    for row in rows {
        // An ID may contain a comma, so the plain form numbers the jobs.
        let unused = jobs.len();
        let job = *jobs.entry(job_id(row)?).or_insert(unused);
        lines.resize(row.line - 1, String::new());
        lines.push(format!("{job},{}", resource_and_samples(row, has_decimal_commas)?));
    }
    Ok(lines.join("\n"))
}

fn decode(file: &[u8]) -> Result<String, String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks();
        let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
        let text = String::from_utf16(&units).ok().filter(|_| rest.is_empty());
        text.ok_or_else(|| "the file is not valid UTF-16; save it as CSV in UTF-8".to_string())
    };
    match file {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ if file.contains(&0) => Err("the file is a workbook or other binary data; save it as CSV in UTF-8".into()),
        [0xef, 0xbb, 0xbf, text @ ..] | text => {
            // Only IDs and headings can have other characters than ASCII. Latin-1 keeps different IDs apart.
            let latin1 = |_| text.iter().copied().map(char::from).collect();
            Ok(str::from_utf8(text).map_or_else(latin1, String::from))
        }
    }
}

/// Splits the text with the separator that puts a resource into the second column.
fn split(text: &str) -> Result<Vec<Row>, String> {
    for separator in SEPARATORS {
        let rows = split_at(text, separator)?;
        if rows.iter().any(|row| row.resource().is_some()) {
            return Ok(rows);
        }
    }
    // The file is wrong. With the likeliest separator, the error can name the cell.
    let likeliest = SEPARATORS.into_iter().find(|separator| text.as_bytes().contains(separator));
    split_at(text, likeliest.unwrap_or(b','))
}

fn split_at(text: &str, separator: u8) -> Result<Vec<Row>, String> {
    let reader =
        csv::ReaderBuilder::new().delimiter(separator).has_headers(false).flexible(true).from_reader(text.as_bytes());
    let mut rows = Vec::new();
    for record in reader.into_records() {
        let record = record.map_err(|error| error.to_string())?;
        let mut cells: Vec<String> = record.iter().map(|cell| cell.trim().to_string()).collect();
        while cells.pop_if(|cell| cell.is_empty()).is_some() {}
        if let Some(position) = record.position().filter(|_| !cells.is_empty()) {
            // The position of a record is that of the empty lines before it.
            let empty_lines = text.bytes().skip(position.byte() as usize).take_while(|byte| *byte == b'\n').count();
            rows.push(Row { line: position.line() as usize + empty_lines, cells });
        }
    }
    Ok(rows)
}

fn job_id(row: &Row) -> Result<&str, String> {
    match row.cells[0].as_str() {
        "" => Err(row.error(0, "the job's ID is missing")),
        id if id.contains('\n') => Err(row.error(0, "the job's ID has several lines; a closing quote may be missing")),
        id => Ok(id),
    }
}

fn resource_and_samples(row: &Row, has_decimal_commas: bool) -> Result<String, String> {
    let Some(resource) = row.resource() else {
        let found = excerpt(row.cells.get(1).map_or("", String::as_str));
        let cause = format!("expected cpu or memory (or resource, in a header above all rows), but found {found}");
        return Err(row.error(1, &cause));
    };
    let mut cells = vec![resource.to_string()];
    for (index, cell) in row.samples().iter().enumerate() {
        let percent = sample(cell, has_decimal_commas).map_err(|cause| row.error(LEADING_COLUMNS + index, &cause))?;
        cells.push(percent.to_string());
    }
    Ok(cells.join(","))
}

fn sample(cell: &str, has_decimal_commas: bool) -> Result<f64, String> {
    let cause = match number(cell) {
        None if cell.is_empty() => return Err("the cell is empty, but a row needs a sample every five minutes".into()),
        None => "is not a number; write a percentage such as 12.5, without a thousands separator",
        Some(percent) if percent < 0.0 => "is negative",
        Some(_) if has_decimal_commas && cell.contains('.') => "has a point, but other samples have a decimal comma",
        Some(_) if !has_decimal_commas && cell.contains(',') => {
            "may have a decimal comma or a thousands separator; write it with a decimal point, or without the separator"
        }
        Some(percent) => return Ok(percent),
    };
    Err(format!("{} {cause}", excerpt(cell)))
}

fn without_percent_sign(cell: &str) -> &str {
    cell.strip_suffix('%').unwrap_or(cell).trim_end()
}

/// Reads a comma as a decimal mark.
fn number(cell: &str) -> Option<f64> {
    without_percent_sign(cell).replace(',', ".").parse().ok().filter(|number: &f64| number.is_finite())
}

/// Whether a cell is a number with a comma that cannot be a thousands separator, as that of `1,234` can.
fn has_decimal_comma(cell: &str) -> bool {
    let Some((whole, fraction)) = without_percent_sign(cell).split_once(',') else {
        return false;
    };
    number(cell).is_some() && (fraction.len() != 3 || whole.len() > 3 || whole == "0")
}

/// Quotes the start of a cell. After a quote that is not closed, a cell holds the rest of the file.
fn excerpt(cell: &str) -> String {
    format!("{:?}", cell.chars().take(40).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: &str = "0,cpu,1.5,20\n0,memory,0.125,3\n1,cpu,7";

    #[test]
    fn the_forms_of_spreadsheets_give_the_same_rows() {
        for text in [
            "web,cpu,1.5,20\nweb,memory,0.125,3\ndb,cpu,7\n",
            "\u{feff}web,CPU,1.5,20,\r\nweb,Memory,0.125,3,\r\ndb,cpu,7,,\r\n,,,,\r\n",
            "\"web, eu\",\"cpu\",\"1.5\",\"20\"\r\"web, eu\",\"memory\",\"0.125\",\"3\"\r\"db\",\"cpu\",\"7\"",
            "web;cpu;1,5;20\nweb;memory;0,125;3\ndb;cpu;7",
            "web,cpu,\"1,5\",20\nweb,memory,\"0,125\",3\ndb,cpu,7",
            "web\tcpu\t1.5%\t20\u{a0}%\nweb\tmemory\t1.25E-01\t3\ndb;1\t cpu \t7",
        ] {
            assert_eq!(to_plain(text.as_bytes()).as_deref(), Ok(PLAIN), "{text:?}");
        }
    }

    #[test]
    fn utf16_and_latin1_are_decoded() {
        let text = "\u{feff}é\tcpu\t1.5\t20\r\né\tmemory\t0.125\t3\r\nè\tcpu\t7";
        let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        let latin1: Vec<u8> = text.chars().skip(1).map(|letter| letter as u8).collect();
        for file in [&little, &big, &latin1] {
            assert_eq!(to_plain(file).as_deref(), Ok(PLAIN));
        }
        assert!(to_plain(&little[..little.len() - 1]).unwrap_err().contains("not valid UTF-16"));
    }

    #[test]
    fn headings_and_empty_rows_leave_each_row_on_its_line() {
        let text = "Use in May\n\nJob,Resource,0,5\n,,,\n\nweb,cpu,1,2\n\ndb,cpu,3";
        assert_eq!(to_plain(text.as_bytes()).unwrap(), "\n\n\n\n\n0,cpu,1,2\n\n1,cpu,3");
        assert_eq!(to_plain(b"id;kind;t0\nweb;cpu;1,234;2,5").unwrap(), "\n0,cpu,1.234,2.5");
    }

    #[test]
    fn errors_name_the_line_the_column_and_the_cause() {
        for (text, expected) in [
            ("", "no row has a job's ID"),
            ("web|cpu|1", "no row has a job's ID"),
            ("PK\u{3}\u{4}\0", "the file is a workbook"),
            ("web,memroy,1\ndb,cpu,1", "line 1, column 2: expected cpu or memory"),
            ("\r\rweb;disk;1,5", "line 3, column 2: expected cpu or memory"),
            ("web,cpu,1\nTotal", "line 2, column 2: expected cpu or memory"),
            ("web,cpu,1\n,memory,1", "line 2, column 1: the job's ID is missing"),
            ("\"web,cpu,1\n\"db\",cpu,1", "line 1, column 1: the job's ID has several lines"),
            ("web,cpu,1,,2", "line 1, column 4: the cell is empty"),
            ("web,cpu,1,NaN", "line 1, column 4: \"NaN\" is not a number"),
            ("web,cpu,\"1,234.5\"", "line 1, column 3: \"1,234.5\" is not a number"),
            ("web,cpu,-1", "line 1, column 3: \"-1\" is negative"),
            ("web,cpu,1.5,\"1,234\"", "line 1, column 4: \"1,234\" may have a decimal comma or a thousands separator"),
            ("web;cpu;1,5;1.234", "line 1, column 4: \"1.234\" has a point"),
        ] {
            let error = to_plain(text.as_bytes()).unwrap_err();
            assert!(error.starts_with(expected), "{text:?}: {error}");
        }
    }
}
