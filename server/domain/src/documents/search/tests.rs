//! Single cases of the language. `tests/documents/queries.rs` compares whole answers with a model.

use quickcheck::quickcheck;
use serde_json::{Value, json};

use super::*;
use crate::accounts::KeySet;

fn subject<'a>(key: &'a str, value: &'a Value) -> Subject<'a> {
    Subject { key, modified: knot_engine::Wall(0), value }
}

fn matches(condition: &str, document: &Value) -> bool {
    Filter::parse(&[condition.to_owned()]).unwrap().unwrap().matches(document)
}

#[test]
fn conditions_hold_as_the_manual_says() {
    let document = json!({
        "done": false, "age": 30, "zip": "6000", "none": null, "name": "Ann *Lee*, M.D.", "big": u64::MAX, "empty": "",
        "tags": ["a", "b,c", 1, null], "address": {"city": "Perth", "in": 1, "a.b": 2}, "eq": 3, "path": "C:\\tmp",
        "street": "Große ΟΔΟΣ", "or": {"ilike": 1}, "turkish": "sık",
    });
    let holding = r#"
        done.eq.false | done.is.false | done.neq.true | done.lt.true | absent.neq.true | absent.not.eq.1
        age.eq.30.0 | age.eq.3e1 | age.gte.30 | age.gt.-1 | age.lt.30.5 | age.not.neq.30 | age.in.(1, 30 ,"x")
        zip.eq."6000" | zip.neq.6000 | zip.like.6*0 | zip.gt."10000" | empty.eq."" | empty.like.*
        none.eq.null | none.is.null | absent.is.null | absent.is.missing | none.not.is.missing | age.x.is.missing
        name.eq.Ann *Lee*, M.D. | name.like.*\*Lee\** | name.like."A*n*." | path.like.C:\t* | path.like.C:\\t*
        big.eq.18446744073709551615 | big.gt.18446744073709551614 | big.lt.1.8446744073709552e19
        tags.cs.a | tags.cs.{a,1} | tags.cs.["b,c",null] | tags.cs.{} | tags.cs.(a,a) | tags.1.eq.b,c
        address.city.in.(Perth,Leeds) | address."in".eq.1 | address."a.b".eq.2 | eq.eq.3
        name.ilike.aNN* | street.ilike.GROSSE οδος | street.ilike.*ẞe* | name.not.ilike.bob | name.ilike."*lee*,*"
        or.ilike.eq.1 | or(age.eq.1,done.is.false) | and(age.gt.1, zip.like.6*) | not.or(age.eq.1,age.in.(2,3)) | and()
        or(age.lt.1,and(tags.cs.{a,1},not.and(done.eq.true,age.eq.30))) | or(name.eq."a)",name.ilike.ann*)"#;
    let failing = r#"
        done.eq."false" | done.is.null | done.eq.0 | absent.eq.null | absent.lt.1 | absent.like.* | absent.cs.{}
        age.eq."30" | age.lt.a | age.gt.true | age.like.3* | age.in.() | zip.eq.6000 | zip.gt.1 | none.is.missing
        name.like.ann* | name.like.Ann | name.like.A%25 | zip.like.600*000 | zip.like.6_00
        big.eq.18446744073709551614 | tags.eq.a | tags.cs.{a,z} | tags.cs."1" | tags.01.eq.b,c | zip.cs.6000
        address.eq.null | address.gt.a | age.ilike.3* | name.ilike.ann | or() | or(age.eq.1,done.is.true)
        not.and(age.eq.30,done.is.false) | not.or(age.eq.1,not.or(age.eq.2)) | turkish.ilike.sik"#;
    for (conditions, expected) in [(holding, true), (failing, false)] {
        for condition in conditions.trim().split(['|', '\n']).map(str::trim) {
            assert_eq!(matches(condition, &document), expected, "{condition}");
        }
    }
}

#[test]
fn an_error_points_at_its_place() {
    let condition = |text: &str| Filter::parse(&[text.to_owned()]).map(drop);
    for (parsed, expected) in [
        (condition("done.eqq.false"), "`eqq` is not an operator at character 6 of where=done.eqq.false"),
        (condition("città.EQ.1"), "`EQ` is not an operator at character 7 "),
        (condition("name.contains.x"), "`contains` is not an operator at character 6 "),
        (condition("done"), "expected an operator at character 5 "),
        (condition("done=false"), "unexpected `=` at character 5 "),
        (condition("done.not.1"), "expected an operator at character 10 "),
        (condition("done.eq"), "expected a dot and a value at character 8 "),
        (condition("done.eq."), "a value is missing at character 9 "),
        (condition(".eq.1"), "the name of a field is missing at character 1 "),
        (condition("a.in.x"), "expected a list at character 6 "),
        (condition("a.in.(x,y"), "expected `,` or `)` at character 10 "),
        (condition("a.in.(x,)"), "a value is missing at character 9 "),
        (condition("a.in.(x),b.eq.1"), "unexpected `,` at character 9 "),
        (condition("tags[0].eq.x"), "unexpected `[` at character 5 "),
        (condition("a.eq.true,b.eq.1"), "the value contains another condition at character 6 "),
        (condition("a.eq. 1"), "the value has a space at one end at character 6 "),
        (condition("a.eq.[1]"), "expected a single value at character 6 "),
        (condition("a.eq.'x'"), "unexpected `'` at character 6 "),
        (condition("a.eq.\"x"), "invalid quoted text at character 6 "),
        (condition("a.eq.1e999"), "no document can hold this number at character 6 "),
        (condition("a.lt.null"), "null has no order at character 6 "),
        (condition("a.is.1"), "expected null, missing, true or false at character 6 "),
        (condition("a.ilike."), "a pattern is missing at character 9 "),
        (condition("or(a.eq.1,b.eq.2"), "expected `,` or `)` at character 17 "),
        (condition("or(a.eq.1),b.eq.2"), "unexpected `,` at character 11 "),
        (condition("or(not.a.eq.1)"), "`not` precedes a field at character 4 "),
        (condition("or(a.lt.null)"), "null has no order at character 9 "),
        (condition(&"or(".repeat(5)), "groups nest at most 4 deep, but another begins at character 13 "),
        (condition(&format!("or({})", ["a.eq.1"; 65].join(","))), "a query has at most 64 conditions"),
        (Filter::parse(&vec!["a.eq.1".to_owned(); 17]).map(drop), "a query has at most 16 conditions"),
        (SortOrder::parse("due desc").map(drop), "unexpected ` ` at character 4 of order=due desc"),
        (SortOrder::parse("-due").map(drop), "unexpected `-` at character 1 "),
        (SortOrder::parse("due.asc.desc").map(drop), "unexpected `.` at character 8 "),
        (SortOrder::parse("a,b,c,d,e").map(drop), "an order has at most 4 fields, but another begins at character 9 "),
        (Projection::parse("a,,b").map(drop), "the name of a field is missing at character 3 of fields=a,,b"),
    ] {
        let error = parsed.unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn what_looks_mistyped_gets_a_warning_until_it_is_quoted() {
    let warnings = |query: &str| match query.strip_prefix("order=") {
        Some(order) => SortOrder::parse(order).map(|_| Outline::of(&[], Some(order)).warnings).unwrap(),
        None => Filter::parse(&[query.to_owned()]).map(|_| Outline::of(&[query.to_owned()], None).warnings).unwrap(),
    };
    let doubtful = "order=due.<DESC> | order=due.<dsc> | order=due.<descending> | order=due.<nulls_last> | order=<key>.desc
        order=<modified> | order=<due:desc> | order=due,<desc> | order=<value>.due | <not>.done.eq.true | done.<NOT>.eq.1
        <key>.eq.a | <$>.a.eq.1 | </a/b>.eq.1 | done.eq.<True> | a.in.(1,<NULL>) | a.gt.<.5> | a.eq.<Buy*> | a.like.<%x%>
        a.eq.<1 AND b.eq.2> | or(a.eq.1,b.ilike.<'x*'>) | a.eq.<not.true> | a.gt.<1.lt.3> | order=<due:-1>";
    for query in doubtful.split(['|', '\n']).map(str::trim) {
        let word = query.split(['<', '>']).nth(1).unwrap();
        let [warning] = &warnings(&query.replace(['<', '>'], ""))[..] else { panic!("{query}") };
        assert!(warning.ends_with(&format!("quote it as \"{word}\"")), "{warning}");
        assert_eq!(warnings(&query.replace(['<', '>'], "\"")), [""; 0]);
    }
    for query in ["order=key().desc", "order=a.description,m.dest.asc", "a.key.not.eq.x", "a.like.*5%", "v.eq.1.2.3"] {
        assert_eq!(warnings(query), [""; 0]);
    }
}

#[test]
fn values_of_all_types_sort_as_the_manual_says() {
    let ascending = json!([
        false,
        true,
        -1e300,
        i64::MIN,
        i64::MIN + 1,
        -0.5,
        0,
        1e-300,
        1,
        1.5,
        9_007_199_254_740_992.0,
        9_007_199_254_740_993_u64,
        u64::MAX - 1,
        u64::MAX,
        1e300,
        "",
        "\0",
        "A",
        "a",
        "a\0",
        "ab",
        "é",
        "😀",
        [],
        null,
    ]);
    let keys = |order: &str| {
        let (order, values) = (SortOrder::parse(order).unwrap(), ascending.as_array().unwrap());
        values.iter().map(|value| order.key_of(subject("key", &json!({"a": value}))).cursor()).collect::<Vec<_>>()
    };
    assert!(keys("a").is_sorted_by(|one, next| one < next) && keys("a.desc").is_sorted_by(|one, next| one > next));
    let (first, last) = (keys("a.nullsfirst"), keys("a.desc.nullslast"));
    assert_eq!((first.iter().min(), last.iter().max()), (first.last(), last.last()));
    let key = |value: Value| SortOrder::parse("a").unwrap().key_of(subject("key", &value));
    assert_eq!((key(json!({"a": -0.0})), key(json!({}))), (key(json!({"a": 0})), key(json!({"a": null}))));
}

#[test]
fn a_cursor_fits_only_its_own_order() {
    let [one, other] = ["a", "a.desc"].map(|order| SortOrder::parse(order).unwrap());
    let key = one.key_of(subject("key", &json!({"a": 1})));
    assert_eq!((other.resume(&key.cursor()), one.resume("key"), one.resume(&key.cursor())), (None, None, Some(key)));
}

#[test]
fn a_projection_keeps_the_nesting() {
    let document = json!({"a": 1, "b": {"c": null, "d": 3, "e": {}}, "list": [{"x": 1, "y": 2}], "a.b": 4});
    for (fields, expected) in [
        ("b.c,a,a", json!({"a": 1, "b": {"c": null}})),
        ("b.c,b", json!({"b": document["b"]})),
        ("z,a.z,b.z,b.e.z", json!({})),
        ("b.e,\"a.b\"", json!({"b": {"e": {}}, "a.b": 4})),
        ("list.0.x", json!({"list": document["list"]})),
    ] {
        assert_eq!(Projection::parse(fields).unwrap().apply(document.clone()), expected, "{fields}");
    }
}

quickcheck! {
    fn any_string_can_be_quoted(name: String, text: String) -> bool {
        let condition = format!("{}.in.({})", json!(name), json!(text));
        matches(&condition, &json!({&name: text})) && !matches(&condition, &json!({name: text + "x"}))
    }

    fn a_set_finds_the_filters_that_match(checks: Vec<(u8, u8, u8)>, document: (u8, u8)) -> bool {
        let text = |(form, one, other): &(u8, u8, u8)| match (sample(*one), sample(*other), form % 3) {
            (one, other, 0) => format!("a.in.({one},{other})"),
            (one, other, 1) => format!("and(b.eq.{one},a.neq.{other})"),
            (one, other, _) => format!("or(a.eq.{one},b.eq.{other})"),
        };
        let filters: Vec<Filter> = checks.iter().filter_map(|check| Filter::parse(&[text(check)]).ok()?).collect();
        let (mut set, document) = (FilterSet::default(), json!({"a": sample(document.0), "b": sample(document.1)}));
        (0..).zip(&filters).for_each(|(number, filter)| set.insert(number, filter.clone().into()));
        (0..filters.len() as u64).step_by(3).for_each(|number| set.remove(number));
        let expected = (0..).zip(&filters).filter(|(number, filter)| number % 3 > 0 && filter.matches(&document));
        std::collections::BTreeSet::from_iter(set.matching(&document)).into_iter().eq(expected.map(|(number, _)| number))
    }

    fn no_text_panics(pieces: Vec<u8>) -> bool {
        const PIECES: [&str; 16] = [".", ".", ",", "\"", "\\", "or(", ")", "é", " ", "eq", "in", "not", "like", "1", "*", "desc"];
        let text: String = pieces.iter().take(9).map(|piece| PIECES[usize::from(*piece) % PIECES.len()]).collect();
        let errors = [SortOrder::parse(&text).err(), Projection::parse(&text).err(), Filter::parse(std::slice::from_ref(&text)).err()];
        errors.iter().flatten().all(|error| error.to_string().ends_with(&text))
    }
}

/// Strings and arrays reach beyond what an index keeps of them.
fn sample(number: u8) -> Value {
    let long = |tail: &str| json!("x".repeat(127) + tail);
    let scalars =
        [json!(null), json!(true), json!(-1), json!(2.5), json!(u64::MAX), json!(""), json!("\0"), json!("x")];
    let all: Vec<Value> = scalars.into_iter().chain(["", "a", "ab", "ac", "é", "\u{10ffff}"].map(long)).collect();
    match usize::from(number) % (all.len() + 3) {
        0 => json!({"nested": 1}),
        1 => json!([all[usize::from(number) % all.len()], all[usize::from(number) % 5]]),
        2 => all.iter().cycle().skip(usize::from(number)).step_by(2).take(70).cloned().collect(),
        at => all[at - 3].clone(),
    }
}

quickcheck! {
    fn an_index_offers_every_match_and_counts_no_other(writes: Vec<(u8, Option<(u8, u8)>)>, checks: Vec<(bool, u8, u8, u8)>) -> bool {
        let mut index = Index::new(["a", "b"].map(|field| IndexedField::parse(field).unwrap()).into());
        let mut documents = std::collections::BTreeMap::new();
        for (key, value) in writes {
            let key = format!("k{}", key % 32);
            match value.map(|(a, b)| if b < 16 { json!({"a": sample(a)}) } else { json!({"a": sample(a), "b": sample(b)}) }) {
                Some(value) => (index.set(subject(&key, &value)), documents.insert(key, value)),
                None => (index.remove(&key), documents.remove(&key)),
            };
        }
        let condition = |(is_a, operator, one, other): &(bool, u8, u8, u8)| {
            let (one, other) = (sample(*one), sample(*other));
            let pattern = json!(format!("{}*", one.as_str().unwrap_or_default()));
            let check = match operator % 10 {
                at @ 0..5 => format!("{}.{one}", ["eq", "lt", "lte", "gt", "gte"][usize::from(at)]),
                5 => format!("in.({one},{other})"),
                6 => format!("like.{pattern}"),
                7 => format!("cs.({one},{other})"),
                8 => "is.null".to_owned(),
                _ => "is.missing".to_owned(),
            };
            format!("{}.{}{check}", if *is_a { "a" } else { "b" }, if operator % 3 == 0 { "not." } else { "" })
        };
        let conditions: Vec<String> = checks.iter().map(condition).collect();
        let groups: Vec<String> = conditions.chunks(2).map(|some| format!("or({})", some.join(","))).collect();
        let all = conditions.chunks(1).chain(conditions.chunks(2)).chain(groups.chunks(1));
        let mut filters = all.filter_map(|some| Filter::parse(some).ok()?).filter(|filter| index.serves(filter));
        let offers_all = filters.all(|filter| ["", "k1"].into_iter().all(|prefix| {
            let is_match = |key: &&String| key.starts_with(prefix) && filter.matches(&documents[*key]);
            let (readable, matches) = (KeySet::starting_with(prefix), Vec::from_iter(documents.keys().filter(is_match)));
            let offered = index.candidates(&filter, &readable, usize::MAX).unwrap().keys;
            let counted = index.count(&filter, &readable, usize::MAX);
            matches.iter().all(|key| offered.contains(*key))
                && offered.iter().filter(is_match).count() == matches.len()
                && counted.is_none_or(|it| it.proven + it.unproven.keys.iter().filter(is_match).count() == matches.len())
        }));
        documents.keys().for_each(|key| index.remove(key));
        offers_all && (index.len(), index.bytes()) == (0, 0)
    }
}
