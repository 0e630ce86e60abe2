//! The output formats of results.

/// A longer cell does not widen its column, because all rows would be padded to the longest key.
pub const COLUMN_WIDTH_MAX: usize = 200;

/// A result as a row of values, for all output formats of etcdutl.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The result as a JSON object on one line.
    pub json: String,
    /// The names of the columns.
    pub head: Vec<&'static str>,
    /// The values, one for each column.
    pub row: Vec<String>,
    /// Names and values for the format `fields`. Numbers are exact here, even if `row` rounds them.
    pub fields: Vec<(&'static str, String)>,
}

/// An output format, named as in etcdutl.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutputFormat {
    /// Values separated by commas.
    Simple,
    /// A table with borders.
    Table,
    /// JSON.
    Json,
    /// One line for each value.
    Fields,
}

impl Summary {
    /// Formats the result.
    #[must_use]
    pub fn print(&self, shape: OutputFormat) -> String {
        match shape {
            OutputFormat::Simple => self.row.join(", ") + "\n",
            OutputFormat::Json => format!("{}\n", self.json),
            OutputFormat::Table => boxed(&self.head, std::slice::from_ref(&self.row)),
            OutputFormat::Fields => self.fields.iter().map(|(name, value)| format!("\"{name}\" : {value}\n")).collect(),
        }
    }
}

/// Formats a table with borders, as etcd's tools do: column names centred in capitals, values aligned right.
#[must_use]
pub fn boxed(head: &[&str], rows: &[Vec<String>]) -> String {
    let widths: Vec<usize> = (0..head.len()).map(|at| width_of(head, rows, at, u16::MAX.into())).collect();
    let rule = |left: char, middle: char, right: char| {
        let lines: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}\n", lines.join(&middle.to_string()))
    };
    let line = |cells: Vec<String>| format!("│{}│\n", cells.join("│"));
    let mut out = rule('┌', '┬', '┐');
    out += &line(head.iter().zip(&widths).map(|(name, width)| format!(" {:^width$} ", name.to_uppercase())).collect());
    out += &rule('├', '┼', '┤');
    for row in rows {
        out += &line(row.iter().zip(&widths).map(|(cell, width)| format!(" {cell:>width$} ")).collect());
    }
    out + &rule('└', '┴', '┘')
}

/// The width of a column, without the cells that are longer than `max`. `format!` cannot pad beyond `u16::MAX`.
fn width_of(head: &[&str], rows: &[Vec<String>], at: usize, max: usize) -> usize {
    let cells = rows.iter().map(|row| row[at].as_str()).chain([head[at]]);
    cells.map(|cell| cell.chars().count()).filter(|width| *width <= max).max().unwrap_or(0)
}

/// Formats a table without borders. Numbers are aligned right, text is aligned left.
#[must_use]
pub fn columns(head: &[&str], rows: &[Vec<String>]) -> String {
    let is_number = |text: &str| text.starts_with(|c: char| c.is_ascii_digit() || c == '-');
    let shape: Vec<(usize, bool)> = (0..head.len())
        .map(|at| {
            let widest = width_of(head, rows, at, COLUMN_WIDTH_MAX);
            (widest, !rows.is_empty() && rows.iter().all(|row| is_number(&row[at])))
        })
        .collect();
    let line = |cells: &mut dyn Iterator<Item = &str>| {
        let cells: Vec<String> = (cells.zip(&shape))
            .map(|(cell, (width, right))| if *right { format!("{cell:>width$}") } else { format!("{cell:<width$}") })
            .collect();
        format!("{}\n", cells.join("  ").trim_end())
    };
    let mut out = line(&mut head.iter().copied());
    for row in rows {
        out += &line(&mut row.iter().map(String::as_str));
    }
    out
}

/// Formats a number of bytes with the largest unit that fits.
#[must_use]
pub fn bytes(bytes: f64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut value = bytes;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < units.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 { format!("{value:.0}B") } else { format!("{value:.1}{}", units[unit]) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summaries_are_printed_in_etcdutls_formats() {
        let facts = Summary {
            json: "{\"hash\":3636043224,\"revision\":6}".into(),
            head: vec!["hash", "revision"],
            row: vec!["3636043224".into(), "6".into()],
            fields: vec![("Hash", "3636043224".into()), ("Revision", "6".into())],
        };
        assert_eq!(facts.print(OutputFormat::Simple), "3636043224, 6\n");
        assert_eq!(facts.print(OutputFormat::Json), "{\"hash\":3636043224,\"revision\":6}\n");
        assert_eq!(facts.print(OutputFormat::Fields), "\"Hash\" : 3636043224\n\"Revision\" : 6\n");
        let boxed = "┌────────────┬──────────┐\n\
                     │    HASH    │ REVISION │\n\
                     ├────────────┼──────────┤\n\
                     │ 3636043224 │        6 │\n\
                     └────────────┴──────────┘\n";
        assert_eq!(facts.print(OutputFormat::Table), boxed);
    }

    #[test]
    fn a_very_long_cell_is_complete_and_does_not_widen_its_column() {
        let long = "k".repeat(70_000);
        let rows = [vec!["a".into(), "7".into()], vec![long.clone(), "8".into()]];
        assert_eq!(columns(&["KEY", "N"], &rows), format!("KEY  N\na    7\n{long}  8\n"));
        assert!(boxed(&["KEY", "N"], &rows).contains(&format!("│   a │ 7 │\n│ {long} │ 8 │\n")));
    }

    #[test]
    fn columns_of_numbers_are_right_aligned() {
        let rows = [vec!["a".into(), "7".into()], vec!["bcd".into(), "100".into()]];
        assert_eq!(columns(&["KEY", "N"], &rows), "KEY    N\na      7\nbcd  100\n");
    }
}
