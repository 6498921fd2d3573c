//! Tests of the query language, and that the index never hides a match.

use super::*;

const JSON: &str = r#"{"msg":"Payment \"failed\"","status":503,"took":0.5,"ok":false,"pod":"inner",
    "user":{"ID":42,"name":"\u5f20\u4e09"},"http.method":"POST","items":[{"sku":"a-1"},{"sku":"b-2"}]}"#;

fn fields() -> Fields {
    Fields::new([
        ("namespace", "shop"),
        ("pod", "web-1"),
        ("label.app.kubernetes.io/name", "Web"),
        ("module", "clusterd::snapshots::s3"),
    ])
}

/// Also checks that a block with a matching entry has the query's terms.
fn matches(query: &str, message: &str) -> bool {
    let parsed = Query::parse(query).unwrap_or_else(|error| panic!("{query}: {error}"));
    let (fields, mut buffer) = (fields(), String::new());
    let is_match =
        parsed.for_stream(&fields).matches(Level::Warn, &mut Line::new(message, &mut buffer));
    let mut terms: Vec<Term> = fields.iter().map(|(name, it)| text::field_term(name, it)).collect();
    terms.push(text::level_term(Level::Warn));
    text::normalize(message, &mut buffer);
    text::for_each_term(&buffer, |term| terms.push(term));
    let is_candidate = parsed.terms().evaluate(&mut |term| terms.contains(term));
    assert!(is_candidate || !is_match, "the index would hide {message:?} from {query:?}");
    is_match
}

fn assert_results(message: &str, matching: &[&str], others: &[&str]) {
    for query in matching {
        assert!(matches(query, message), "{query} should match");
    }
    for query in others {
        assert!(!matches(query, message), "{query} should not match");
    }
}

#[test]
fn words_phrases_wildcards_and_operators() {
    assert_results(
        "main() GET http://db:5432/api/users: Connection refused, ReadTimeout user_id --retry",
        &[
            "",
            "refused connection",
            "\"connection refused\"",
            "conn*",
            "*timeout*",
            "con*fused",
            "main()",
            "(main() OR x)",
            "http://db:5432/api/users",
            "/api/users",
            "db:5432",
            "users:",
            "user_id",
            "--retry",
            "/Read\\w+out/",
            "x OR get",
            "-x",
            "NOT (x OR y) AND get",
            "*",
        ],
        &[
            "conn",
            "timeout",
            "\"refused connection\"",
            "\"conn*\"",
            "get -refused",
            "x OR y get",
            "db:543",
        ],
    );
}

#[test]
fn chinese_is_found_without_spaces() {
    let others = ["据数", "数据连接", "mysq", "成功"];
    assert_results(
        "连接MySQL数据库失败，重试3次",
        &["数据库", "库", "mysql", "mysql数据", "失败 重试", "3"],
        &others,
    );
}

#[test]
fn stream_fields_and_levels() {
    assert_results(
        "x",
        &[
            "namespace:shop",
            "pod:web-*",
            "pod:*1",
            "pod:(a OR web-1)",
            "pod:/^web/",
            "-container:*",
            "label.app.kubernetes.io/name:web",
            "app.kubernetes.io/name:\"Web\"",
            "level:WARNING",
        ],
        &["pod:web", "pod:web-1*1", "-namespace:shop", "level:error", "container:*"],
    );
}

#[test]
fn fields_of_json_and_of_plain_text() {
    let matching = [
        "status:503",
        "status:5*",
        "status:>=503",
        "took:<1",
        "ok:false",
        "msg:failed",
        "user.id:42",
        "user:*",
        "user.name:张三",
        "张三",
        "http.method:post",
        "items.sku:b-2",
        "json.pod:inner",
        r#"msg:"payment \"failed\"""#,
    ];
    let others = ["status:50", "status:>503", "took:5", "id:42", "msg:503", "trace:*", "pod:inner"];
    assert_results(JSON, &matching, &others);
    assert_results(&format!("12:00 {JSON}"), &["user.id:42"], &[]);
    let pairs = r#"status=404 msg="not found" took: 12, old_code=7"#;
    assert_results(pairs, &["status:404", "msg:found", "took:>10"], &["status:found", "code:7"]);
}

#[test]
fn a_quoted_name_selects_any_json_member() {
    let message = r#"{"http status":502,"a:b":{"(c)":"x y"},"Größe Ü":1}"#;
    let matching = [
        r#"json."http status":502"#,
        r#"json."HTTP status":>500"#,
        r#"json."http status":(404 OR 502)"#,
        r#"json."a:b.(c)":"x y""#,
        r#"json."Größe Ü":1"#,
    ];
    let others = [r#"json."http status":50"#, r#"-json."http status":502"#, r#"json."http"#];
    assert_results(message, &matching, &others);
}

#[test]
fn errors_say_what_to_change() {
    for (query, expected) in [
        ("\"open", "quote is not closed"),
        ("(a OR b", "parenthesis is not closed"),
        ("a OR", "missing at the end"),
        ("AND a", "missing before"),
        ("()", "missing before"),
        ("/(/", "unclosed group"),
        ("level:loud", "level must be"),
        ("took:>fast", "needs a number"),
        (&"(".repeat(100), "nested"),
        (&"a ".repeat(100), "conditions"),
        (&"a".repeat(5000), "longer than"),
    ] {
        let error = Query::parse(query).unwrap_err().to_string();
        assert!(error.contains(expected), "{query}: {error}");
    }
}

#[test]
fn counted_classes_are_cheap() {
    let id = "0f8fad5bd9cb469fa16570867728950e_abc";

    assert_results(id, &[r"/\w{8}/", r"/\w{36}/", r"/^[0-9a-f]{32}_\w+$/"], &[r"/\w{37}/"]);
    assert_results(&"a ".repeat(20), &[&format!("/{}/", r"\S+\s".repeat(20))], &[]);
}

#[test]
fn the_regular_expressions_of_a_query_share_one_budget() {
    let one = r"/\pL{20}/ ";
    assert!(Query::parse(one).is_ok());

    for query in [one.repeat(60), format!("/{}/", r"[\s\S]".repeat(600))] {
        let error = Query::parse(&query).unwrap_err().to_string();
        assert!(error.contains("8 MiB of memory for regular expressions"), "{error}");
    }
}

#[test]
fn only_wanted_text_is_highlighted() {
    let query = Query::parse("Time*out -debug pod:web user:Ann").unwrap();
    assert_eq!(Vec::from_iter(query.highlights()), ["ann", "out", "time"]);
}

proptest::proptest! {
    #[test]
    fn any_query_is_refused_or_consistent_with_the_index(
        query in r#"(a|b|İ|数|据|1|OR| |\*|:|"|\(|\)|-|/|\\|\.|>){0,8}"#,
        message in r#"(a|b|İ|数|据|1| |:|=|"|\{|\}|\\|n|\.|-){0,16}"#,
    ) {
        if Query::parse(&query).is_ok() {
            matches(&query, &message);
        }
    }
}

#[test]
fn a_module_is_found_by_its_name() {
    assert!(matches("module:clusterd::snapshots::s3", "saved"));
    assert!(!matches("module:clusterd::volume_worker", "saved"));
}
