//! The errors and limits of templates.

use serde_json::json;
use steps::operate::Shell;
use steps::render::{put, render};
use support::{Server, Setup};

#[test]
fn errors_name_their_line_and_work_is_bounded() {
    let server = Server::start(Setup::alone());
    let shell = Shell::on(&server);
    put(&server, "k", &json!({"v": 1}));
    let nested = "{% for a in range(9999) %}{% for b in range(9999) %}";
    let repeated = |value: &str| {
        format!("{{% set ns = namespace(a=[]) %}}{nested}{{% set ns.a = {value} %}}{{% endfor %}}{{% endfor %}}")
    };
    for (line, code, words) in [
        ("{{ nothing }}", 1, "`nothing` is undefined"),
        ("{% if doc('c', 'k').w %}{% endif %}", 1, "undefined"),
        ("{{ doc('c', 'none') }}", 1, "there is no document c/none"),
        ("{{ nothing | e }}", 1, "undefined"),
        ("{{ 'a' ~ nothing }}", 1, "`nothing` is undefined\n  2 | {{ 'a' ~ nothing }}"),
        ("{{ 'a' ~ [nothing] }}", 1, "undefined"),
        (&repeated("[ns.a, b]"), 1, "deeper than 64"),
        (&repeated("{'a': ns.a}"), 1, "deeper than 64"),
        ("{{ doc('c', 'k').w | indent(2) }}", 1, "undefined"),
        ("{{ [nothing] }}", 1, "undefined"),
        ("{{ {'a': doc('c', 'k').w} | tojson }}", 1, "undefined"),
        ("{{ docs('c') | map(attribute='value.w') | join }}", 1, "undefined"),
        ("{{ docs('c') | join(',', attribute='value.w') }}", 1, "undefined"),
        ("{{ '%s' | format(nothing) }}", 1, "undefined"),
        ("{{ 'a' | indent(width=nothing) }}", 1, "undefined"),
        ("{{ 'a' | indent(3000000000) }}", 1, "at most 1024 spaces"),
        ("{{ range(99999) | tojson(indent=999) }}", 1, "limit of 16 MiB"),
        (&format!("{{{{ 1{} }}}}", "+1".repeat(300_000)), 2, "at most 2000"),
        (&format!("{{{{ a{} }}}}", "(1, 2)".repeat(100_000)), 2, "at most 2000"),
        (&format!("{{% if a %}}{}{{% endif %}}", "{% elif a %}".repeat(50_000)), 2, "at most 1000"),
        ("{{ nothing | nginx }}", 1, "undefined"),
        ("{{ docs('c', prefix=nothing) }}", 1, "undefined"),
        ("{{ docs('c', where={'v': nothing}) }}", 1, "undefined"),
        ("{{ docs('c', were='v.eq.1') }}", 1, "were"),
        ("{{ docs('c', where='v.eqq.1') }}", 1, "`eqq` is not an operator"),
        ("{{ docs('no such name') }}", 1, "collection"),
        ("{{ '$host' | nginx }}", 1, "nginx cannot quote '$'"),
        ("{{ 'a\\nb' | nginx }}", 1, "nginx cannot quote '\\n'"),
        ("{% include 'knot.toml' %}", 2, "syntax error"),
        ("{% macro m() %}{{ m() }}{% endmacro %}{{ m() }}", 1, "recursion"),
        ("{% for n in range(65) %}{{ doc('c', n) is defined }}{% endfor %}", 1, "at most 64"),
        (&format!("{nested}{{% set text = 'x' * 99999 ~ b %}}{{% endfor %}}{{% endfor %}}"), 1, "10000000 steps"),
    ] {
        assert_eq!(render(&shell, format!("first\n{line}\n"), code, words), "");
        shell.expect("knot render t", code, "error: t:2: ");
    }
    render(&shell, "{% for n in range(99) %}{{ 'x' * 999999 }}{% endfor %}", 1, "exceeds the limit of 16 MiB");
}
