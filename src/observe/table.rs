//! Tables for terminals and spreadsheets.

use std::{borrow::Cow, fmt};

use forebay_utl::gotext::is_printable;
pub(crate) use forebay_utl::table::bytes;

/// A table, printed with aligned columns or as CSV.
#[derive(Debug)]
pub(super) struct Table {
    /// A line above the table; empty for none.
    pub(super) title: String,
    head: Vec<&'static str>,
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(super) fn new(head: &[&'static str]) -> Table {
        Table { title: String::new(), head: head.to_vec(), rows: Vec::new() }
    }

    /// Adds a row. Control characters from clients are escaped, so that they cannot move the cursor.
    pub(super) fn row<const N: usize>(&mut self, cells: [String; N]) {
        assert_eq!(N, self.head.len(), "a row has a cell for each column");
        self.rows.push(cells.into_iter().map(plain).collect());
    }

    /// Adds a column on the right, after all rows were added. A cell without a value stays empty.
    pub(super) fn column(&mut self, head: &'static str, cells: impl ExactSizeIterator<Item = Option<String>>) {
        assert_eq!(cells.len(), self.rows.len(), "a column has a cell for each row");
        self.head.push(head);
        self.rows.iter_mut().zip(cells).for_each(|(row, cell)| row.push(plain(cell.unwrap_or_default())));
    }

    pub(super) fn csv(&self) -> String {
        self.head.join(",") + "\n" + &self.csv_rows()
    }

    /// Returns the CSV without its head, for output that is printed row by row.
    pub(super) fn csv_rows(&self) -> String {
        let cell = |head: &str, cell: &str| {
            let cell = text_for_spreadsheets(cell, NAMES.contains(&head));
            if cell.contains([',', '"', '\n']) {
                format!("\"{}\"", cell.replace('"', "\"\""))
            } else {
                cell.into_owned()
            }
        };
        let line = |cells: Vec<String>| cells.join(",") + "\n";
        let rows =
            self.rows.iter().map(|row| line(self.head.iter().zip(row).map(|(head, text)| cell(head, text)).collect()));
        rows.collect()
    }
}

/// Escapes a cell with control characters, or with invisible ones, such as those that reverse the text after them.
pub(super) fn plain(cell: String) -> String {
    if cell.chars().all(is_printable) { cell } else { cell.escape_default().to_string() }
}

/// Columns with names and keys from outside. A spreadsheet must not read them as numbers either.
const NAMES: [&str; 5] = ["CLIENT", "KEY", "PREFIX", "RULE", "LEVEL"];

/// Protects a cell from spreadsheets, which would run a text that looks like a formula. A leading apostrophe makes it
/// text.
fn text_for_spreadsheets(cell: &str, is_name: bool) -> Cow<'_, str> {
    let is_formula = cell.starts_with(['=', '+', '-', '@', '\t', '\r']) && (is_name || cell.parse::<f64>().is_err());
    // This includes dates and times.
    let is_number = cell.starts_with(|c: char| c.is_ascii_digit() || c == '.')
        && cell.chars().all(|c| c.is_ascii_digit() || ".,:/+-%eE ".contains(c));
    if is_formula || is_name && is_number { format!("'{cell}").into() } else { cell.into() }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.title.is_empty() {
            writeln!(f, "{}", self.title)?;
        }
        f.write_str(&forebay_utl::table::columns(&self.head, &self.rows))
    }
}

/// Formats a rate or a count. Numbers below 100 have one digit after the point.
pub(super) fn count(value: f64) -> String {
    if value < 100.0 && value.fract() != 0.0 { format!("{value:.1}") } else { format!("{value:.0}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_commas_quoted() {
        let mut table = Table::new(&["NAME", "COUNT"]);
        table.row(["a,b".to_owned(), "7".to_owned()]);
        table.row(["long \u{1b}[31m".to_owned(), "1234".to_owned()]);
        assert_eq!(table.to_string(), "NAME             COUNT\na,b                  7\nlong \\u{1b}[31m   1234\n");
        assert_eq!(table.csv(), "NAME,COUNT\n\"a,b\",7\nlong \\u{1b}[31m,1234\n");
        let mut formulas = Table::new(&["PREFIX", "CHANGE"]);
        formulas.row(["=1+2/a/".to_owned(), "-7.5".to_owned()]);
        formulas.row(["@a,b".to_owned(), "-x".to_owned()]);
        assert_eq!(formulas.csv(), "PREFIX,CHANGE\n'=1+2/a/,-7.5\n\"'@a,b\",'-x\n");
        let mut numbers = Table::new(&["PREFIX", "USED"]);
        numbers.row(["+1".to_owned(), "7".to_owned()]);
        numbers.row(["\t=1".to_owned(), "7".to_owned()]);
        assert_eq!(numbers.csv(), "PREFIX,USED\n'+1,7\n\\t=1,7\n", "a key is no number");
        assert_eq!([0.0, 1023.0, 1536.0, 5e9].map(bytes), ["0B", "1023B", "1.5KiB", "4.7GiB"]);
    }

    #[test]
    fn keys_that_look_like_numbers_stay_text() {
        let mut table = Table::new(&["KEY", "BYTES"]);
        for key in ["007", "1e5", "2027-01-08", "7up", "/1/"] {
            table.row([key.to_owned(), "7".to_owned()]);
        }
        assert_eq!(table.csv_rows(), "'007,7\n'1e5,7\n'2027-01-08,7\n7up,7\n/1/,7\n");
    }

    #[test]
    fn a_name_cannot_reverse_the_rest_of_its_line() {
        assert_eq!(["a\u{202e}b", "grün हिंदी"].map(|name| plain(name.to_owned())), ["a\\u{202e}b", "grün हिंदी"]);
    }
}
