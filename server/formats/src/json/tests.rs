use quickcheck::{TestResult, quickcheck};
use serde_json::json;

use super::*;

fn refused(text: &str) -> JsonError {
    match parse(text) {
        Err(error) => error,
        Ok(value) => panic!("{text:?} is read as {value}"),
    }
}

#[test]
fn agrees_with_serde_json() {
    for text in [
        r#" {"a": [1, -2, 2.5, "x\n\"\\\ud83d\ude00", {}, []], "b": {"c": null, "d": true, "": false}} "#,
        r#"{"number": "1.5 \" 2.5", "next": 0.25}"#,
        "[18446744073709551615, -9223372036854775808, 0, -0, -0.0, 1e5, 1E-7]",
        "\"text\"",
        "3",
        "\r\n{\r\n\"a\"\r\n:\t1}\r\n",
    ] {
        assert_eq!(parse(text).unwrap(), serde_json::from_str::<Value>(text).unwrap(), "{text}");
    }
}

#[test]
fn the_flat_reader_accepts_the_same_objects_and_writes_the_same_json() {
    let mut flat = Flat::default();
    for text in [
        r#" {"z": [1, -2, 2.5, "x\n\"\\\ud83d\ude00\u0001\u007f/", {}, []], "b": {"c": null, "d": true, "": false}} "#,
        r#"{"é": 1, "z": 2, "\u0061": 3, "A": [18446744073709551615, -9223372036854775808, -0, 1e5, 1E-7, 1e300]}"#,
        r#"{"a": 0.30000000000000004, "b": 100000000000000000000, "c": 5e-324}"#,
        "{}",
        r#"{"a": 1, "b": 2, "\u0061": 1}"#,
        r#"{"a": [{"b": 1, "b": 1}]}"#,
        r#"{"a": 18446744073709551617}"#,
        r#"{"a": 1e999}"#,
        r#"{"a": "\ud83d"}"#,
        r#"{"a": 1} {}"#,
        r#"{"a": 1"#,
        "[]",
        "3",
    ] {
        let mut written = Vec::new();
        if read_flat(text.as_bytes(), &mut flat) {
            flat.write_json(&mut written);
        }
        let expected = parse(text).ok().filter(Value::is_object).map(|value| value.to_string());
        assert_eq!(String::from_utf8(written).unwrap(), expected.unwrap_or_default(), "{text}");
    }
}

#[test]
fn duplicate_field_is_rejected_with_its_pointer() {
    let error = refused("{\"users\": [{\"a/b\": 1},\n {\"role\": \"admin\", \"role\": \"reader\"}]}");
    assert_eq!((error.what.as_str(), error.line), ("the field /users/1/role appears twice", 2));
    assert!(refused(r#"{"a/b": 1, "a\/b": 1}"#).what.contains("/a~1b"), "escapes are another form of one name");
    assert!(parse(r#"{"a": {"a": 1}, "b": {"a": 1}}"#).is_ok());
}

#[test]
fn numbers_are_kept_or_refused() {
    for kept in [
        "18446744073709551615",
        "-9223372036854775808",
        "100000000000000000000",
        "0.1",
        "0.30000000000000004",
        "0.10000000000000001",
        "0.10000000000000000555",
        "1.7976931348623157e308",
        // Exactly 784460479208281.25, and 0.500003814697265625.
        "784460479208281.2",
        "-7.844604792082813e14",
        "0.50000381469726562",
        "0.50000381469726563",
        "5e-324",
        "2.2250738585072014E-308",
        "0.000000000000000000000000000",
        "0e999",
        "1.50000000000000000000000000000000000",
        "-0",
    ] {
        assert!(parse(&format!("{{\"a\": [2.5, {kept}]}}")).is_ok(), "{kept}");
    }
    for changed in [
        "18446744073709551616",
        "-9223372036854775809",
        "123456789012345678901234567890",
        "0.1234567890123456789",
        "3.14159265358979323846",
        "784460479208281.26",
        "0.50000381469726564",
        "9007199254740993.0",
        "1e400",
        "-1e400",
        "1e-400",
        "1e-9223372036854775808",
        "1e-99999999999999999999999",
    ] {
        let error = refused(&format!("{{\"a\": [2.5,\n {changed}]}}"));
        assert!(error.what.starts_with(&format!("the number {changed} ")), "{error}");
        assert_eq!(error.line, 2, "{error}");
    }
    assert!(refused("{\"price\": 0.1234567890123456789}").what.contains("at /price"));
    let long = format!("0.{}1", "7".repeat(100_000));
    assert!(refused(&long).what.len() < 200, "an error does not repeat a whole text");
}

/// Doubles with few binary places often lie halfway between two decimals. Random doubles rarely do.
#[test]
fn doubles_with_short_fractions_read_back() {
    for (shift, offset) in (1..64).flat_map(|shift| (0..64).map(move |offset| (shift, offset))) {
        for first in [1.0, 2_f64.powi(52), 3_137_841_916_833_100.0, 2_f64.powi(53) - 64.0] {
            assert_reads_back((first + f64::from(offset)) / 2_f64.powi(shift));
        }
    }
}

fn assert_reads_back(value: f64) {
    for text in [json!(value).to_string(), format!("{value:e}"), format!("{value:.16e}"), format!("{value:.19e}")] {
        assert_eq!(parse(&text).unwrap().as_f64(), Some(value), "{text}");
    }
}

#[test]
fn syntax_errors_name_their_cause() {
    for (text, cause) in [
        ("", "empty"),
        (" \r\n", "empty"),
        ("{\"a\": 1,}", "comma follows the last value"),
        ("[1, 2, ]", "comma follows the last value"),
        ("{\"a\": 1 // one\n}", "comment"),
        ("/* a */ {}", "comment"),
        ("{}\n# end", "comment"),
        ("{'a': 1}", "single quotes"),
        ("'{\"a\": 1}'", "single quotes"),
        ("{\u{201C}a\u{201D}: 1}", "typographic quotes"),
        ("{\"a\": NaN}", "NaN or Infinity"),
        ("{\"a\": -Infinity}", "NaN or Infinity"),
        ("{\"a\": True}", "it has True"),
        ("{\"a\": undefined}", "it has undefined"),
        ("{a: 1}", "not in quotes"),
        ("name: Ann", "not in quotes"),
        ("name=Ann&visits=1", "a form"),
        ("--------------------------8d1\r\nContent-Disposition: form-data", "multipart form"),
        ("<html></html>", "HTML"),
        ("{\"a\": 1 \"b\": 2}", "without a comma"),
        ("[1 2]", "without a comma"),
        ("{\"a\": 1}\n{\"a\": 2}\n", "without a comma"),
        ("{\"a\" 1}", "colon is missing"),
        ("{\"a\": 1", "ends too early"),
        ("{\"a\": \"x", "ends too early"),
        ("{\"a\": \"C:\\Users\"}", "backslash"),
        ("{\"a\": \"x\ny\"}", "line break"),
        ("{\"a\": \"\\ud83d\"}", "surrogate"),
        ("{\"a\": \"\\udc00\"}", "surrogate"),
        ("{\"a\":\u{A0}1}", "invisible character U+00A0"),
        ("{\"a\": 0x10}", "malformed number"),
        ("{\"a\": 007}", "malformed number"),
        ("{\"a\": +1}", "malformed number"),
        ("{\"a\": 5.}", "malformed number"),
        ("{\"a\": .5}", "malformed number"),
        ("{\"a\": 1_000}", "malformed number"),
        ("{\"a\": 1;}", "comma or a closing }"),
        ("{\"a\": 1};", "more text follows"),
    ] {
        let error = refused(text);
        assert!(error.what.contains(cause), "{text:?}: {error}");
        assert!(!error.hint.is_empty());
    }
    let error = refused("{\n  \"caf\u{E9}\": 'x'\n}");
    assert_eq!((error.line, error.column), (2, 11));
    assert_eq!(refused("{\"a\": \"x\ny\"}").line, 1);
    assert!(refused(&"[".repeat(200)).what.contains("nested deeper"));
}

#[test]
fn detects_text_encodings() {
    let text = "{\"name\": \"Zo\u{EB}\"}";
    assert_eq!(read(&[b"\xEF\xBB\xBF", text.as_bytes()].concat()).unwrap(), json!({"name": "Zo\u{EB}"}));
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(read(&utf16).unwrap(), json!({"name": "Zo\u{EB}"}));
    let error = read(b"{\n\"name\": \"Zo\xEB\"}").unwrap_err();
    assert!(error.what.contains("0xEB") && error.what.contains("code page") && error.line == 2, "{error}");
    assert!(read(b"\x1F\x8B\x08\0").unwrap_err().what.contains("gzip"));
}

quickcheck! {
    fn every_double_reads_back(value: f64) -> TestResult {
        // `serde_json` overflows on the largest doubles if they have excess digits.
        if !value.is_finite() || value.abs() > 1e300 {
            return TestResult::discard();
        }
        assert_reads_back(value);
        TestResult::passed()
    }

    fn any_text_is_read_or_refused(text: String) -> bool {
        let wrapped = format!("{{\"a\": {text}}}");
        let as_value = json!(text).to_string();
        let _ = (parse(&text), parse(&wrapped));
        parse(&as_value).unwrap() == json!(text)
    }
}
