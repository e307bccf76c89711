//! What templates can express, and their errors.

use serde_json::{Value, json};
use steps::operate::Shell;
use steps::render::{blocks, put, render};
use support::{Server, Setup};

#[test]
fn the_first_example_and_its_error_are_as_documented() {
    let server = Server::start(Setup::alone());
    let shell = Shell::on(&server);
    let printed = shell.run(blocks("sh")[0]);
    assert!(printed.ends_with(&format!("\n{}", blocks("text")[0])) && !printed.contains("10.0.0.9"), "{printed}");
    shell.expect("sed -i s/.ip/.ipp/ hosts.j2; knot render hosts.j2", 1, blocks("text")[1]);
    shell.expect("knot render --help", 0, "EXAMPLES:");
}

#[test]
fn templates_select_documents_and_keep_values_text() {
    let server = Server::start(Setup::alone());
    let shell = Shell::on(&server);
    let odd = json!({"name": "a,b.eq.\"; } \\", "n": 2, "big": u64::MAX, "more": [null, 1.5, true, "<\n\u{2028}😀"]});
    put(&server, "odd", &odd);
    put(&server, "one", &json!({"name": "2", "n": 1, "in": {"on": true}}));
    put(&server, "7", &json!({"name": 2, "n": 3, "none": null}));
    server.client().put("/api/zones/au/documents/c/zoned", &json!({})).expect(201);
    for (options, keys) in [
        ("prefix='o'", "odd one"),
        ("where={'name': doc('c', 'odd').name}", "odd"),
        ("where={'name': 2}", "7"),
        ("where={'name': '2', 'in.on': true}", "one"),
        ("where={'n': [1, 3]}", "7 one"),
        ("where={'none': none}", "7"),
        ("where=['n.gt.1', 'name.eq.' ~ (doc('c', 'odd').name | tojson)]", "odd"),
        ("zone='au'", "zoned"),
    ] {
        let template = format!("{{{{ docs('c', {options}) | map(attribute='key') | join(' ') }}}}");
        assert_eq!(render(&shell, template, 0, ""), keys, "{options}");
    }
    assert_eq!(render(&shell, "{{ doc('c', 'odd') | tojson }}", 0, "").parse::<Value>().unwrap(), odd);
    for (expression, text) in [
        ("doc('c', 'odd').name | nginx", r#""a,b.eq.\"; } \\""#),
        ("doc('c', 7).none", "null"),
        ("doc('c', 'none') | default('absent')", "absent"),
        ("(docs('c') | sort(attribute='value.n') | last).key", "7"),
        ("'a' if false", ""),
        ("[1] | tojson(indent=1)", "[\n 1\n]"),
        ("[true, none, false | e, true | string] | join(' ')", "true null false true"),
        (
            "[true | trim, none | lower, '%s' | format(false), 'a' | replace('a', true)] | join(' ')",
            "true null false true",
        ),
        ("[[true, none], {'a': false}] | map('string') | join | replace('\"', \"'\")", "[true, null]{'a': false}"),
        ("[{'a': true}, {'a': 1}] | join(',', attribute='a')", "true,1"),
        ("('a' if false) | upper", ""),
        ("'on=' ~ doc('c', 'one').in.on ~ none~[false] ~ ('a' if false)", "on=truenull[false]"),
        ("('é~' ~ true) ~ 2 * 3 ~ -1 ~ 1 is odd ~ (1 ~ none) | length", "é~true6-1true5"),
        ("{1 ~ true: 2 ~ false}[1 ~ true][(0 ~ 1) | int:] if 'null' in '' ~ none else 1 ~ 2", "false"),
        (&format!("(''{}) | length", " ~ true".repeat(990)), "3960"),
        ("(none | join(',')) ~ ([1, 2] | join(none)) ~ ('a' | replace('a', 'b', none))", "12b"),
        ("'%d%% %s' | format(true, true)", "1% true"),
        ("'a\u{7f}\u{85}\u{2028}é' | tojson", r#""a\u007f\u0085\u2028é""#),
        (&format!("[{}] | length", "[1, 2 + 3],".repeat(3_000)), "3000"),
        ("'<a>' | e", "&lt;a&gt;"),
        ("['[::1]:80', '10.0.0.5:80', '10.0.0.5', 'x:80', '10.0.0.5:0', 1] | select('address') | list | length", "2"),
        (
            "['[::ffff:255.255.255.255]:80', '[1:2:3:4:5:6:7::]:80', '255.255.255.255:80'] | select('address') | list | length",
            "0",
        ),
    ] {
        assert_eq!(render(&shell, format!("{{{{ {expression} }}}}"), 0, ""), text);
    }
    for template in [
        "{% macro m(a=1~true) %}{{ caller(a) }}{% endmacro %}{% call(a) m() %}{{-a~''-}}{% endcall %}",
        "{% for a in [1 ~ true] if a ~ '' %}{% with b = a ~ '' %}{{ b }}{% endwith %}{% endfor %}",
        "{% filter replace('~', 1 ~ true) %}{# a ~ b #}{% raw %}~{% endraw %}{% endfilter %}",
        "{% set ns = namespace() %}{% set ns.a, b = 1, ''~true%}{{ ns.a ~ b }}",
        "{% set ns = namespace(a=[]) %}{% for n in range(5000) %}{% set ns.a = ns.a + [[n]] %}{% endfor %}{{ ns.a[1][0] ~ true }}",
    ] {
        assert_eq!(render(&shell, template, 0, ""), "1true", "{template}");
    }
    let escaped = "{% autoescape true %}{{ '<a' | e | replace('a', '<br>' | safe) }}{% endautoescape %}";
    assert_eq!(render(&shell, escaped, 0, ""), "&lt;<br>");
    render(&shell, "{{ docs('c') | selectattr('value.nn') | list }}", 0, "no element has the attribute `value.nn`");
    render(&shell, "{{ docs('c', where='not.n.eq.1') }}", 0, "quote it as");
}

#[test]
fn templates_from_windows_render() {
    let server = Server::start(Setup::alone());
    let shell = Shell::on(&server);
    let text = "\u{feff}{% for n in [1] %}\r\n  {% if n %}\r\né{{ n }}\r\n  {% endif %}\r\n{% endfor %}\r\n";
    let wide: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!([render(&shell, text, 0, ""), render(&shell, wide, 0, "")], ["é1\r\n"; 2]);
    render(&shell, b"a\n\xe9", 2, "line 2");
    render(&shell, "", 2, "is empty");
}
