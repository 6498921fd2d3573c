//! Lays out the report of `ctl status`.
//!
//! [`one_screen`] counts the rows that wrapped lines take. It cuts a long summary but never a command, which
//! might then do something else, and it says how much it has left out.

use jiff::Timestamp;

use super::text::{self, line};
use crate::model::finding::{
    Application, ApplicationKind, Finding, Health, Overview, Report, RestoredPvc, Severity,
};

/// The most rows that the report may take. With the next prompt, it then fills a terminal of 24 rows.
const ROWS_MAX: usize = 23;
const TITLE_ROWS_MAX: usize = 3;
const ACCEPT_HINT: &str = "To accept a risk: clusterd ctl status --accept REASON\n";

fn heading(severity: Severity) -> &'static str {
    match severity {
        Severity::Broken => "Broken",
        Severity::Degraded => "Degraded",
        Severity::Risk => "At risk",
    }
}

fn count(report: &Report, severity: Severity) -> usize {
    report.findings.iter().filter(|finding| finding.severity == severity).count()
}

fn full_name(application: &Application) -> String {
    format!("{}/{}", application.namespace, application.name)
}

/// Names the applications that have no finding yet, but do not serve either.
fn starting(overview: &Overview) -> Vec<String> {
    let all = overview.applications.iter();
    all.filter(|application| application.health == Health::Starting).map(full_name).collect()
}

/// Names the stacks that have stopped services, and then the other applications that are stopped.
fn stopped(overview: &Overview) -> Vec<String> {
    let others = overview.applications.iter().filter(|application| {
        application.health == Health::Stopped && application.kind != ApplicationKind::Stack
    });
    overview.report.stopped.iter().cloned().chain(others.map(full_name)).collect()
}

fn headline(overview: &Overview) -> String {
    let report = &overview.report;
    let broken = count(report, Severity::Broken);
    let mut text =
        if broken == 0 { "Nothing is broken".to_owned() } else { format!("{broken} broken") };

    for (number, label) in [
        (count(report, Severity::Degraded), "degraded"),
        (count(report, Severity::Risk), "at risk"),
        (stopped(overview).len(), "stopped"),
        (starting(overview).len(), "starting"),
        (report.omitted, "more beyond the server's limit"),
        (report.accepted.len(), "accepted"),
        (report.not_checked.len(), "not checked"),
    ] {
        if number > 0 {
            text += &format!(", {number} {label}");
        }
    }
    text + ".\n"
}

fn sections(findings: &[Finding], describe: &dyn Fn(&Finding) -> String) -> String {
    let mut text = String::new();
    for group in findings.chunk_by(|a, b| a.severity == b.severity) {
        text += &format!("\n{}:\n", heading(group[0].severity));
        text.extend(group.iter().map(describe));
    }
    text
}

fn describe_restore(claim: &RestoredPvc) -> String {
    let RestoredPvc { namespace, name, last } = claim;
    format!("{namespace}/{name} {} ago, in {}", last.age(Timestamp::now()), last.took())
}

pub(in crate::cli::ctl) fn everything(overview: &Overview) -> String {
    in_full(overview, &overview.report.findings)
}

fn in_full(overview: &Overview, shown: &[Finding]) -> String {
    let report = &overview.report;
    let mut text = headline(overview) + &sections(shown, &text::in_full);

    for (heading, names) in [("Stopped", stopped(overview)), ("Starting", starting(overview))] {
        if !names.is_empty() {
            text += &format!("\n{heading}:\n");
            text.extend(names.iter().map(|name| line(2, name)));
        }
    }
    if !report.restores.is_empty() {
        text += "\nLast restored:\n";
        text.extend(report.restores.iter().map(|claim| line(2, &describe_restore(claim))));
    }
    if !report.accepted.is_empty() {
        text += "\nAccepted:\n";
        text.extend(report.accepted.iter().map(|risk| line(2, &text::title(risk))));
    }
    if !report.not_checked.is_empty() {
        text += "\nNot checked:\n";
        text.extend(report.not_checked.iter().map(|note| line(2, note)));
    }
    if count(report, Severity::Risk) > 0 {
        text += &format!("\n{ACCEPT_HINT}");
    }
    text
}

/// Returns all but the minor risks if that fits, and otherwise the most urgent findings in brief.
pub(in crate::cli::ctl) fn one_screen(overview: &Overview, columns: usize) -> String {
    let report = &overview.report;
    let major: Vec<Finding> =
        report.findings.iter().filter(|finding| !finding.is_minor).cloned().collect();
    let mut text = in_full(overview, &major);
    match report.findings.len() - major.len() {
        0 => {}
        1 => text += "Add --all for 1 minor risk.\n",
        minor => text += &format!("Add --all for {minor} minor risks.\n"),
    }

    for shown in (0..=major.len().min(ROWS_MAX)).rev() {
        if rows(&text, columns) <= ROWS_MAX {
            break;
        }
        text = in_brief(overview, &major[..shown], columns);
    }
    text
}

fn in_brief(overview: &Overview, shown: &[Finding], columns: usize) -> String {
    let report = &overview.report;
    let findings = sections(shown, &|finding| {
        cut(&line(2, &text::title(finding)), TITLE_ROWS_MAX * columns) + &text::command(finding)
    });

    let rest = match report.findings.len() - shown.len() {
        0 => String::new(),
        hidden => format!("{hidden} more, and "),
    };
    let mut restores = Vec::from_iter(report.restores.iter().map(describe_restore)).join("; ");
    if !restores.is_empty() {
        restores = cut(&line(0, &format!("Last restored: {restores}")), columns);
    }

    let names = stopped(overview);
    let stopped = match names.is_empty() {
        true => String::new(),
        false => cut(&line(0, &format!("Stopped: {}", names.join("; "))), columns),
    };

    format!(
        "{}{stopped}{restores}{findings}\nAdd --all for {rest}the evidence and advice.\n",
        headline(overview)
    )
}

/// Returns the most columns that a character can take.
fn width(letter: char) -> usize {
    if letter < '\u{1100}' { 1 } else { 2 }
}

fn rows(text: &str, columns: usize) -> usize {
    text.lines().map(|line| line.chars().map(width).sum::<usize>().div_ceil(columns).max(1)).sum()
}

fn cut(line: &str, columns: usize) -> String {
    let mut used = "...".len();
    for (index, letter) in line.trim_end().char_indices() {
        used += width(letter);
        if used > columns {
            return format!("{}...\n", &line[..index]);
        }
    }
    line.to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn report(text: &str, broken: usize, risks: usize) -> Overview {
        let severities = [vec!["broken"; broken], vec!["risk"; risks]].concat();
        let findings = Vec::from_iter(severities.iter().map(|severity| {
            json!({
                "severity": severity, "reason": "Reason", "summary": text, "evidence": [text],
                "advice": text, "command": "clusterd check",
            })
        }));
        serde_json::from_value(json!({"findings": findings, "notChecked": [text]})).unwrap()
    }

    #[test]
    fn any_report_fits_and_says_what_is_left_out() {
        for text in ["short".to_owned(), "long\n".repeat(200), "広".repeat(500)] {
            for columns in [40, 80, 200] {
                let screen = one_screen(&report(&text, 2, 50), columns);
                let hidden = 52 - screen.matches("    $ clusterd check\n").count();

                assert!(rows(&screen, columns) <= ROWS_MAX, "{screen}");
                assert!(screen.starts_with("2 broken, 50 at risk, 1 not checked.\n\nBroken:\n"));
                assert!(screen.contains(&format!("--all for {hidden} more")), "{screen}");
            }
        }
        assert_eq!(one_screen(&Overview::default(), 80), "Nothing is broken.\n");
    }

    #[test]
    fn a_minor_risk_is_counted_but_needs_the_flag() {
        let mut overview = report("urgent", 0, 3);
        for minor in &mut overview.report.findings[1..] {
            minor.is_minor = true;
            minor.summary = "tiny".to_owned();
        }

        let screen = one_screen(&overview, 80);
        assert!(screen.starts_with("Nothing is broken, 3 at risk"), "{screen}");
        assert!(screen.contains("urgent") && !screen.contains("tiny"), "{screen}");
        assert!(screen.ends_with("Add --all for 2 minor risks.\n"), "{screen}");
        assert_eq!(everything(&overview).matches("tiny").count(), 2);
    }

    #[test]
    fn applications_that_do_not_serve_are_named() {
        let application =
            |name: &str, health: &str| json!({"namespace": "shop", "name": name, "health": health});
        let applications = [
            application("web", "starting"),
            application("db", "healthy"),
            application("old", "stopped"),
        ];
        let overview = serde_json::from_value(json!({"applications": applications})).unwrap();

        let expected = "Nothing is broken, 1 stopped, 1 starting.\n\nStopped:\n  shop/old\n\nStarting:\n  shop/web\n";
        assert_eq!(one_screen(&overview, 80), expected);
    }

    #[test]
    fn users_text_stays_within_its_line() {
        let screen = everything(&report("a\x1b[2J\r\u{202e}\n    $ other", 1, 0));
        assert!(!screen.contains(['\x1b', '\r', '\u{202e}']));
        assert_eq!(screen.lines().filter(|line| line.trim().starts_with('$')).count(), 1);
    }
}
