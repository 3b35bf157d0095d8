//! Writes comma-separated values (RFC 4180) for the download of a query's result. A spreadsheet
//! reads them as data, never as formulas.

/// One CSV field. The variant decides the quoting.
pub(super) enum CsvField {
    /// Written as it is.
    Number(String),
    /// Quoted. Text that a spreadsheet would evaluate gets an apostrophe in front.
    Text(String),
    Empty,
}

/// Appends one record.
pub(super) fn write_record(csv: &mut String, fields: impl IntoIterator<Item = CsvField>) {
    let written: Vec<_> = fields.into_iter().map(write_field).collect();
    csv.push_str(&written.join(","));
    csv.push_str("\r\n");
}

fn write_field(field: CsvField) -> String {
    match field {
        CsvField::Number(number) => number,
        CsvField::Text(text) => {
            let guard = if looks_like_a_formula(&text) { "'" } else { "" };
            format!("\"{guard}{}\"", text.replace('"', "\"\""))
        }
        CsvField::Empty => String::new(),
    }
}

/// Some programs skip leading spaces, and some accept the full-width signs.
fn looks_like_a_formula(text: &str) -> bool {
    text.starts_with(['\t', '\r', '\n'])
        || text.trim_start().starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_stays_in_its_field_and_is_no_formula() {
        let mut csv = String::new();
        let texts = ["=1+1", " @SUM(A1)", "\tx", "a\",=b\nc", "//a:b"]
            .map(|text| CsvField::Text(text.into()));
        write_record(
            &mut csv,
            texts.into_iter().chain([CsvField::Empty, CsvField::Number("-1".into())]),
        );
        assert_eq!(csv, "\"'=1+1\",\"' @SUM(A1)\",\"'\tx\",\"a\"\",=b\nc\",\"//a:b\",,-1\r\n");
    }
}
