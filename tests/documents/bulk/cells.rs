//! The types of CSV cells.

use knot_http::import::{Decimal, Options, Parser};
use serde_json::{Value, json};
use steps::bulk::{command, knot};
use support::{Server, Setup};

use super::commands::save;

/// Returns the values of a column with these cells, and all messages.
fn column(separator: char, cells: &[&str], decimal: Option<Decimal>) -> (Value, String) {
    let rows = cells.iter().enumerate().map(|(id, cell)| format!("{id}{separator}\"{cell}\"\n"));
    let mut parser = Parser::new(Options { decimal, ..Options::default() });
    parser.handle_input(Some(format!("id{separator}v\n{}", rows.collect::<String>()).as_bytes()));
    parser.handle_input(None);
    let mut values = Vec::new();
    loop {
        match parser.poll_record() {
            Ok(Some(record)) => values.push(record.entry.unwrap().value.unwrap()["v"].take()),
            Ok(None) => return (values.into(), parser.take_warnings().join("\n")),
            Err(problem) => return (values.into(), problem.to_string()),
        }
    }
}

#[test]
fn identifiers_stay_text_without_a_warning() {
    for cells in [
        &["192.168.178.101", "192.168.178.102"][..],
        &["192.168.178.101", "10.0.0.1", "10.0.0.2"],
        &["1234e56", "7654321", "1111111"],
        &["1e5", "2"],
        &["12E-3", "7"],
        &["01234", "75001", "75002"],
        &["+4930123", "4930124"],
        &["1.2.3", "1.2"],
        &["a\r\nb", "c\rd", "e\nf"],
    ] {
        for separator in [',', ';', '\t', '|'] {
            assert_eq!(column(separator, cells, None), (json!(cells), String::new()), "{separator:?}");
        }
    }
    let addresses = ["192.168.178.101"];
    assert_eq!(column(';', &addresses, Some(Decimal::Comma)).0, json!(addresses));
}

#[test]
fn a_doubtful_column_stays_text_and_names_the_option() {
    for (separator, cells, option) in [
        (',', &["80,443,993", "22"][..], "--decimal"),
        (',', &["22,80", "443"], "--decimal"),
        (';', &["1.234.567", "2"], "--decimal"),
        (',', &["3.9", "3.10"], "--decimal"),
        (',', &[".73", "-.011"], "--decimal"),
        (',', &["+1.5", "+2", "-0.5"], "--decimal"),
        (',', &["12%", "7.5%"], "--text"),
        (',', &["123456789012345678901234", "1"], "--text"),
        (',', &["1234567890123456789012345678901234567890123456789012345678901234567890", "1"], "--text"),
        (',', &["1,23,456", "₹12,34,567.50"], "--text"),
        (',', &["$1,250.00", "(3.50)"], "--text"),
        (';', &["1'250", "1 250,5"], "--text"),
        (',', &["01", "2.5"], "--text"),
        (',', &["1", "2", "n/a"], "--text"),
        (',', &["true", "false", "1"], "--text"),
        (';', &["1.5", "2,5"], "--text"),
    ] {
        let (values, messages) = column(separator, cells, None);
        assert!(values == json!(cells) && messages.contains(option), "{cells:?}: {values} {messages}");
    }
}

#[test]
fn a_named_separator_makes_loose_numbers_count() {
    let numbers = (json!([0.73, -0.011, 1.5, 2]), String::new());
    assert_eq!(column(',', &[".73", "-.011", "+1.5", "+2"], Some(Decimal::Point)), numbers);
    assert_eq!(column(';', &[",73", "-,011", "+1,5", "+2"], Some(Decimal::Comma)), numbers);
    assert_eq!(column(',', &["+49", "+1"], Some(Decimal::Point)).0, json!(["+49", "+1"]));
    assert_eq!(column(';', &[".011", "2"], Some(Decimal::Comma)).0, json!([".011", "2"]));
}

#[test]
fn a_cell_with_two_values_stops_the_import_in_every_locale() {
    for separator in [',', ';', '\t', '|'] {
        let (values, message) = column(separator, &["22", "1,250"], None);
        assert!(values == json!([]) && message.contains("line 3: `1,250`") && message.contains("--text"), "{message}");
        assert_eq!(column(separator, &["22", "1,250"], Some(Decimal::Point)).0, json!([22, 1250]));
        assert_eq!(column(separator, &["22", "1,250"], Some(Decimal::Comma)).0, json!([22, 1.25]));
    }
    let mut parser = Parser::new(Options::default());
    parser.handle_input(Some(b"id\tprice\tcount\na\t7,5\t1.250\n"));
    parser.handle_input(None);
    assert!(parser.poll_record().unwrap_err().error.contains("`1.250` in column `count`"));
}

#[test]
fn other_cells_of_the_column_show_the_separator() {
    for (separator, cells, expected) in [
        (',', &["1,250", "7.5", "1,000,000"][..], json!([1250, 7.5, 1_000_000])),
        (';', &["1,250", "7,5", "1.000.000"], json!([1.25, 7.5, 1_000_000])),
        (',', &["1.250", "7"], json!([1.25, 7])),
        (',', &["1.10", "2.25"], json!([1.1, 2.25])),
        (',', &["1e-05", "1.2E+01", "1.5e3", "-3"], json!([0.00001, 12, 1500, -3])),
    ] {
        assert_eq!(column(separator, cells, None), (expected, String::new()));
    }
}

#[test]
fn the_last_row_of_a_file_counts_and_a_stream_reports_it() {
    let server = Server::start(Setup::new("one", "au"));
    let rows: String = (0..1_200).map(|id| format!("{id};75001;1,250\n")).collect();
    let get = |path: &str| server.client().get(&format!("/api/documents/{path}")).json();
    save(&server, "late.csv", &format!("id;zip;kg\n{rows}last;01234;0,5\n"));
    assert_eq!(knot(&server, "doc import late.csv", 0).1, "");
    assert_eq!(get("late/0"), json!({"id": "0", "zip": "75001", "kg": 1.25}));

    let rows = rows.replace(",250", "");
    save(&server, "unclear.csv", &format!("id;zip;kg\n{rows}last;75001;1,250\n"));
    assert!(knot(&server, "doc import unclear.csv", 1).1.contains("line 1202: `1,250`"));
    knot(&server, "doc export unclear", 5);

    let input = save(&server, "piped", &format!("id;zip;kg\n{rows}last;01234;0,5\n"));
    let output = command(&server, "doc import - --collection piped").stdin(input).output().unwrap();
    assert!(String::from_utf8(output.stderr).unwrap().contains("line 1202: `01234` in column `zip`"));
    assert_eq!(get("piped/last"), json!({"id": "last", "zip": "01234", "kg": 0.5}));
}
