//! Formats the report of `mesh doctor`: one line per check, with the suggested fix below it.

use super::checks::Verdict;
use super::run::Report;
use crate::error::count;
use crate::output::{green, red, sanitize};

/// Formats the report.
pub(super) fn doctor(report: &Report) -> String {
    let mut out = String::new();
    for finding in &report.findings {
        let what = format!("{} {}", finding.topic.as_str(), finding.check);
        let found = lines(&finding.found);
        out.push_str(&format!("{}  {what:<26}  {found}\n", mark(finding.verdict)));
        if let Some(fix) = &finding.fix {
            out.push_str(&format!("{:<34}→ {}\n", "", lines(fix)));
        }
    }
    let count_of = |verdict| report.findings.iter().filter(|one| one.verdict == verdict).count();
    let (fails, warns, skips) =
        (count_of(Verdict::Fail), count_of(Verdict::Warn), count_of(Verdict::Skip));
    let mut summary = match fails {
        0 => format!("\n{} no failures", green("✓")),
        _ => format!("\n{} {}", red("×"), count(fails, "failure")),
    };
    if warns > 0 {
        summary.push_str(&format!(", {}", count(warns, "warning")));
    }
    if skips > 0 {
        summary.push_str(&format!(", {skips} skipped"));
    }
    out + &summary
}

fn mark(verdict: Verdict) -> String {
    match verdict {
        Verdict::Ok => green("ok  "),
        Verdict::Warn => "warn".to_owned(),
        Verdict::Fail => red("fail"),
        Verdict::Skip => "skip".to_owned(),
    }
}

/// Indents the continuation lines of `text` and replaces other control characters.
fn lines(text: &str) -> String {
    let lines: Vec<String> = text.trim_end().lines().map(sanitize).collect();
    lines.join(&format!("\n{:<34}", ""))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::doctor::args::Topic;
    use crate::commands::doctor::checks::Finding;

    #[test]
    fn each_check_has_a_line_with_its_fix_below() {
        let finding = |check, verdict, found: &str, fix: Option<&str>| Finding {
            topic: Topic::Agent,
            check,
            verdict,
            found: found.to_owned(),
            fix: fix.map(str::to_owned),
        };
        let findings = vec![
            finding("process", Verdict::Ok, "it serves", None),
            finding("disk", Verdict::Fail, "full\n\u{1b}[2J", Some("make room")),
            finding("open files", Verdict::Skip, "run as root", None),
        ];
        let text = doctor(&Report { ok: false, findings });
        let text =
            text.replace("\u{1b}[32m", "").replace("\u{1b}[31m", "").replace("\u{1b}[0m", "");
        let want = "ok    agent process               it serves
fail  agent disk                  full
                                  \u{fffd}[2J
                                  → make room
skip  agent open files            run as root

× 1 failure, 1 skipped";
        assert_eq!(text, want);
    }
}
