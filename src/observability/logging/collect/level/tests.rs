//! Sample lines of each format, and lines that only look as if they had a level.

use super::*;

#[track_caller]
fn assert_level(level: Level, messages: &[&str]) {
    let wrong: Vec<_> = messages.iter().filter(|message| detect(message) != level).collect();
    assert!(wrong.is_empty(), "not {level:?}: {wrong:#?}");
}

#[test]
fn errors_of_loggers_are_recognized() {
    let messages = [
        "fail: Shop.Orders[0]",
        "\u{1b}[41m\u{1b}[30mfail\u{1b}[39m\u{1b}[22m\u{1b}[49m: Shop.Orders[0]",
        "2026-01-02 15:04:05 crit: Microsoft.Hosting[6]",
        "<3>Shop.Orders[0] no stock",
        "[15:04:05 FTL] Host terminated",
        "2026-01-02 15:04:05.1234|Error|Shop|no stock",
        "ERRO[0003] no stock",
        "\u{1b}[31mFATA\u{1b}[0m[0003] no stock",
        "3:04PM FTL no stock",
        "t=2026-01-02T15:04:05+0000 lvl=eror msg=x",
        "2026-01-02T15:04:05.000Z\tdpanic\tshop\tno stock",
        "2026-01-02T15:04:05.000Z error: no stock",
        "2026-01-02 15:04:05 [error    ] no stock",
        "[2026-01-02T15:04:05+00:00] app.EMERGENCY: no stock",
        "E, [2026-01-02T15:04:05.000000 #1] ERROR -- : no stock",
        "E20260102 15:04:05.000000 1 main.cc:1] no stock",
        "SEVERE: no stock",
        "npm error code ENOENT",
        "2026-01-02 {\"level\":\"error\"}",
    ];
    assert_level(Level::Error, &messages);
}

#[test]
fn errors_of_servers_are_recognized() {
    let messages = [
        "PHP Fatal error:  Uncaught Exception: no stock in /a.php:3",
        "[02-Jan-2026 15:04:05 UTC] PHP Parse error:  syntax error in /a.php",
        "NOTICE: PHP message: PHP Fatal error:  Uncaught Error",
        "Fatal error: Uncaught Error in /a.php:3",
        "Parse error: syntax error in /a.php",
        "2026/01/02 15:04:05 [error] 1#1: open() failed",
        "2026/01/02 15:04:05 [alert] 1#1: worker process exited",
        "[Fri Jan 02 15:04:05.123456 2026] [proxy_fcgi:error] [pid 7] AH01071",
        "[ALERT]    (1) : config : no backend",
        "2026-01-02 15:04:05.123 UTC [7] FATAL:  role does not exist",
        "2026.01.02 15:04:05.123456 [ 7 ] {} <Error> Application: no stock",
        "Jan  2 15:04:05 mail postfix/smtpd[7]: fatal: no stock",
        "1767366245: Error: Address in use",
        "2026-01-02T15:04:05Z E! [outputs.influxdb] refused",
        "2026/01/02 15:04:05 cmd/web.go:1:run() [E] no stock",
    ];
    assert_level(Level::Error, &messages);
}

#[test]
fn crashes_are_errors() {
    let messages = [
        "panic: oops",
        "fatal error: all goroutines are asleep",
        "thread 'main' panicked at src/main.rs:2:5:",
        "TypeError: x is not a function",
        "Unhandled exception. System.Exception: no stock",
        "Exception in thread \"main\" java.lang.Error",
        "java.lang.IllegalStateException: x\n\tat A.b(A.java:1)",
    ];
    assert_level(Level::Error, &messages);
}

#[test]
fn json_levels_are_recognized() {
    let errors = [
        r#"{"level":50}"#,
        r#"{"sealevel":10,"level" : "error"}"#,
        r#"{"EventId":0,"LogLevel":"Critical"}"#,
        r#"{"@t":"2026-01-02T15:04:05Z","@l":"Fatal"}"#,
        r#"{"@level":"error"}"#,
        r#"{"level":400,"level_name":"ERROR"}"#,
        r#"{"severity":"EMERGENCY"}"#,
        r#"{"severityText":"ERROR"}"#,
        r#"{"t":{"$date":"2026-01-02T15:04:05.123+00:00"},"s":"E",  "c":"STORAGE"}"#,
        r#"{"t": {"$date": "2026-01-02T15:04:05Z"}, "s": "F"}"#,
        r#"{"t":"2026-01-02T15:04:05Z","s":"E"}"#,
        r#"{"t":1,"s":"Inventory","level":"error"}"#,
    ];
    assert_level(Level::Error, &errors);
    assert_level(Level::Warn, &[r#"{"log.level":"warn"}"#]);
    assert_level(Level::Info, &[r#"{"msg":"no ERROR","level": "INFO"}"#]);
    assert_level(
        Level::Unknown,
        &[r#"{"sealevel":50}"#, r#"{"s":"E"}"#, r#"{"a":"level","b":50}"#],
    );
}

#[test]
fn the_first_level_of_a_line_counts() {
    let warnings = [
        "W0102 15:04:05.000000 1 main.go:1] slow",
        "2026-01-02 15:04:05.123 \u{1b}[33mWARN\u{1b}[0m 连接",
        "[2026/01/02 15:04:05] [ warn] [engine] ERROR",
        "PHP Warning:  Undefined variable $error",
        "1:M 02 Jan 2026 15:04:05.123 # Error accepting a client",
    ];
    assert_level(Level::Warn, &warnings);

    let infos = [
        "info: Shop.Orders[0] fail: no",
        "2026-01-02 15:04:05.123 UTC [7] LOG:  statement: select 'ERROR'",
        "2026-01-02 15:04:05 0 [Note] ready",
        "1:M 02 Jan 2026 15:04:05.123 * Ready",
    ];
    assert_level(Level::Info, &infos);

    let debug = [r#"time="2026-01-02T15:04:05Z" level=debug msg=ERROR"#, "dbug: Shop.Orders[0]"];
    assert_level(Level::Debug, &debug);
}

#[test]
fn words_in_ordinary_text_are_not_levels() {
    let messages = [
        "",
        "连接 finished without error",
        "tests that fail: 0",
        "retrying after error: timeout",
        "sent an ALERT to the pager",
        "/var/log: 3 files",
        "error::Kind is exported",
        "<html>",
        r#"10.0.0.1 - - [02/Jan/2026:15:04:05 +0000] "GET /error HTTP/1.1" 200"#,
    ];
    assert_level(Level::Unknown, &messages);
}

#[test]
fn a_line_may_end_anywhere() {
    let line = "\u{1b}[1;31m连接 E0102 15:04 <3> 1:M PHP Fatal error: [a:error] \"Level\":\"é\"";
    for (start, _) in line.char_indices() {
        for (length, _) in line[start..].char_indices() {
            let part = &line[start..start + length];
            assert_ne!(detect(part), Level::Debug, "{part}");
            assert_eq!(detect(&format!("{{{part}")), Level::Unknown, "{part}");
        }
    }
}
