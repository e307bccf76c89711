use knot_http::import::{Options, Parser};
use serde_json::{Value, json};

/// Returns documents and messages.
fn read(input: &[u8]) -> (Value, String) {
    let (entries, messages) = entries(input, &Options::default());
    (entries.as_array().unwrap().iter().map(|entry| entry[1].clone()).collect(), messages)
}

/// Returns pairs of key and document, and messages. They must not depend on the chunk size.
pub(super) fn entries(input: &[u8], options: &Options) -> (Value, String) {
    let [whole, split] = [input.len(), 1 + input.len() / 1_000].map(|size| {
        let (mut parser, mut documents, mut messages) = (Parser::new(options.clone()), Vec::new(), Vec::new());
        'input: for chunk in input.chunks(size).map(Some).chain([None]) {
            parser.handle_input(chunk);
            while let Some(record) = parser.poll_record().transpose() {
                match record.map(|record| (record.line, record.entry)) {
                    Ok((_, Ok(entry))) => documents.push((entry.key, entry.value)),
                    Ok((line, Err(problem))) => messages.push(format!("line {line}: {problem}")),
                    Err(problem) => {
                        messages.push(format!("stopped: {problem}"));
                        break 'input;
                    }
                }
            }
        }
        (json!(documents), [messages, parser.take_warnings()].concat().join("\n"))
    });
    assert_eq!(whole, split, "{}", input.escape_ascii());
    whole
}

#[test]
fn every_way_of_saving_gives_the_same_documents() {
    let expected = json!([
        {"id": "1", "name": "Zoë \"Z\",\n🙂]", "zip": "01234", "sum": 1234.5, "ok": true},
        {"id": "2", "zip": "75001", "sum": -2, "ok": false},
    ]);
    let name = "\"Zoë \"\"Z\"\",\n🙂]\"";
    for text in [
        format!("id,name,zip,sum,ok\n1,{name},01234,1234.5,true\n2,,75001,-2,false\n"),
        format!("sep=;\nid;name;zip;sum;ok;\n1;{name};01234;1.234,5;TRUE;\n;;;;;\n2;;75001;-2,0;FALSE;"),
        format!("Report\n\nid , name, zip, sum, ok\n1, {name} , 01234, \"1,234.50\", true\n \n2,,75001,-2E+00,false"),
        format!("id\tname\tzip\tsum\tok\n1\t{name}\t01234\t1234.5\ttrue\n2\t\t75001\t-2\tfalse\n\n"),
        format!("{expected}"),
        format!("{expected:#}\n"),
        format!("{}\n\n{}", expected[0], expected[1]),
        format!("{:#}\n{:#}\n", expected[0], expected[1]),
    ] {
        for end in ["\n", "\r\n", "\r"] {
            let mut expected = expected.clone();
            if text.contains(name) {
                expected[0]["name"] = format!("Zoë \"Z\",{end}🙂]").into();
            }
            let text = text.replace('\n', end);
            let marked = format!("\u{FEFF}{text}");
            let little = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [text.clone().into_bytes(), marked.into_bytes(), little, big] {
                assert_eq!(read(&bytes).0, expected, "{text}");
            }
        }
    }
    assert_eq!(read(b"id\nZo\xEB \x80").0, json!([{"id": "Zoë €"}]));
}

#[test]
fn doubtful_input_is_reported_with_its_cause() {
    let long = format!("{{\"id\":\"{}\"}}\n{{\"id\":1}}", "x".repeat(2 << 20));
    let late = format!("id;kg\n{}b;1,250\n", "a;1\n".repeat(1_000));
    let cases: [(&[u8], usize, &str); 15] = [
        (late.as_bytes(), 1_000, "line 1002: `1,250` in column `kg`"),
        (b"{\"id\":1}\n{\"id\":\n{\"id\":3}", 2, "line 2: "),
        (long.as_bytes(), 1, "line 1: the record exceeds"),
        (b"[{\"id\":1},\n7,{\"id\":2}]", 2, "line 2: the record is not a JSON object"),
        (b"[{\"id\":1},\n{\"id\":2", 1, "stopped: line 2: a bracket"),
        (b"[{\"id\":1,\"a\":]},{\"id\":2}]}]", 0, "stopped: line 1"),
        (b"id;n\na;1.234", 0, "--decimal"),
        (b"id,n\na,1\nb,2\nc,(3)", 3, "line 4: `(3)` in column `n`"),
        (b"id,n\na,1,2\nb,2", 1, "line 2: the row has 3 cells"),
        (b"id,n\na,\"1\nb,2", 0, "stopped: line 2: a quote"),
        (b"id,n,n\na,1,2", 0, "two columns are named `n`"),
        (b"city,state\nBoise,ID\nReno,NV", 0, "--key"),
        (b"id\n\xCF\xF0\xE8\xE2\xE5\xF2", 0, "CSV UTF-8"),
        (b"id\nZo\xEB", 1, "Windows-1252"),
        (b"PK\x03\x04", 0, "workbook"),
    ];
    for (input, count, words) in cases {
        let (documents, messages) = read(input);
        assert!(documents.as_array().unwrap().len() == count && messages.contains(words), "{words}: {messages}");
    }
}

#[test]
fn the_header_is_found_without_a_key_column() {
    for (text, expected) in [
        ("lat;lon\n48,85;2,35\n52,52;13,4\n", json!({"lat": 48.85, "lon": 2.35})),
        ("Places,\nlat,lon\n48.85,2.35\n52.52,13.4\n", json!({"lat": 48.85, "lon": 2.35})),
        ("name\nAnn\nSmith, John\nBob\n", json!({"name": "Ann"})),
    ] {
        let mut parser = Parser::new(Options { generate_keys: true, ..Options::default() });
        parser.handle_input(Some(text.as_bytes()));
        parser.handle_input(None);
        let first = parser.poll_record().unwrap().unwrap().entry.unwrap().value;
        assert_eq!(first, Some(expected), "{text}");
    }
}

#[test]
fn part_numbers_stay_text_and_a_repeated_header_is_skipped() {
    let mut parser = Parser::new(Options::default());
    parser.handle_input(Some(b"id,part\na,12E3\nid,part\nb,7E2\n"));
    parser.handle_input(None);
    let records = std::iter::from_fn(|| parser.poll_record().unwrap());
    let parts: Vec<_> = records.map(|record| record.entry.unwrap().value.unwrap()["part"].clone()).collect();
    assert_eq!(parts, ["12E3", "7E2"]);
}

#[test]
fn mangled_input_reads_alike_in_any_chunks() {
    let couch = "{\"total_rows\":1,\"rows\":[\r\n{\"id\":\"a\",\"key\":1,\"doc\":{}}\r\n],\"x\":[1]}\n";
    for sample in [
        couch,
        "sep=;\r\nid;n\r\n\"a\r\n\";1\r",
        "id;n\r\n\"a\"\"\";1,5\nb;2",
        "[{\"id\":\"a\\\"\"},\r\n{\"id\":[2]}]",
        "{\"id\":1}\r\n{\"id\":2}",
    ] {
        for at in 0..sample.len() {
            for byte in *b"\",;\n\r\t []{}\\\xFF" {
                let mut mangled = sample.as_bytes().to_vec();
                mangled[at] = byte;
                read(&mangled);
                read(&mangled[..=at]);
            }
        }
    }
}
