//! Tests the alert rules with promtool: each fault raises its alerts and no others. Also validates
//! the dashboards against Grafana's types.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use mesh_tests::process::output;
use mesh_tests::{Needs, has};

use super::read_packaged_file;
use crate::acquire_slot;

/// Two hours of a healthy mesh, in promtool's notation.
const HEALTHY: &[(&str, &str)] = &[
    ("up{node='web-7'}", "1x120"),
    ("up{server='ctl-1'}", "1x120"),
    ("mesh_requests_total{side='outbound',dst='orders',code='200',flags=''}", "0+600x120"),
    ("mesh_requests_total{side='outbound',dst='orders',code='503',flags=''}", "0x120"),
    ("mesh_requests_total{side='outbound',dst='orders',code='499',flags='caller_gone'}", "0x120"),
    ("mesh_requests_total{side='inbound',dst='shop',code='200',flags=''}", "0+600x120"),
    // One host with an agent called this service at some point.
    ("mesh_requests_total{side='outbound',dst='shop',code='201',flags=''}", "5x120"),
    ("mesh_requests_total{side='inbound',dst='shop',code='502',flags=''}", "0x120"),
    ("mesh_requests_total{node='web-7',side='outbound',flags='shed'}", "0x120"),
    ("mesh_grpc_answers_total{side='outbound',dst='orders',grpc='OK'}", "0+600x120"),
    ("mesh_grpc_answers_total{side='outbound',dst='orders',grpc='UNAVAILABLE'}", "0x120"),
    ("mesh_agent_instances{node='web-7',service='web',health='passing'}", "1x120"),
    ("mesh_agent_instances{node='web-7',service='web',health='critical'}", "0x120"),
    ("mesh_circuit_open{node='web-7',dst='orders'}", "0x120"),
    ("mesh_agent_connected{node='web-7'}", "1x120"),
    ("mesh_agent_certificate_late_timestamp_seconds{node='web-7'}", "60000x120"),
    ("process_open_fds{node='web-7'}", "100x120"),
    ("process_max_fds{node='web-7'}", "1000x120"),
    ("mesh_over_share_total{node='web-7',service='web',role='caller'}", "0x120"),
    ("meshd_incidents{kind='slow_responses',cause='db',host='db-1'}", "0x120"),
    ("meshd_outages{cause='db',scope='service'}", "0x120"),
    // An outage that has not paged inhibits nothing.
    ("meshd_outage_victims{cause='db',scope='service',service='web'}", "1x120"),
    ("meshd_traffic_problems{kind='member_lost'}", "0x120"),
    ("mesh_agent_exposed_ports{node='web-7'}", "0x120"),
    ("mesh_agent_host_file_problems{node='web-7'}", "0x120"),
    ("mesh_agent_instances_refused{node='web-7'}", "0x120"),
    ("meshd_traffic_problems{kind='empty_subset'}", "0x120"),
    ("meshd_traffic_problems{kind='clock_skew'}", "0x120"),
    ("meshd_traffic_problems{kind='standby_broken'}", "0x120"),
    ("meshd_traffic_problems{kind='host_warning'}", "0x120"),
    ("meshd_traffic_problems{kind='rollout_stalled'}", "0x120"),
    ("meshd_traffic_problems{kind='pool_at_max'}", "0x120"),
    ("meshd_traffic_problems{kind='quota_nearly_used'}", "0x120"),
    ("meshd_traffic_problems{kind='ledger_filling'}", "0x120"),
    ("meshd_traffic_problems{kind='site_no_gateway'}", "0x120"),
    ("meshd_traffic_problems{kind='site_certificate_expiring'}", "0x120"),
    ("meshd_traffic_problems{kind='site_order_failing'}", "0x120"),
    ("meshd_traffic_problems{kind='metering_failing'}", "0x120"),
    ("meshd_traffic_problems{kind='source_failing'}", "0x120"),
    ("meshd_raft_has_leader{server='ctl-1'}", "1x120"),
    ("meshd_servers_parted{server='ctl-1'}", "0x120"),
    ("meshd_clock_off_seconds{server='ctl-1'}", "0.1x120"),
    ("meshd_certificate_end_timestamp_seconds{certificate='own'}", "80000x120"),
    ("meshd_certificate_end_timestamp_seconds{certificate='root'}", "30000000x120"),
    ("meshd_certificates_late{server='ctl-1'}", "0x120"),
    ("meshd_admin_token_end_timestamp_seconds{server='ctl-1'}", "30000000x120"),
    ("mesh_config_propagation_seconds_bucket{le='1'}", "0+10x120"),
    ("mesh_config_propagation_seconds_bucket{le='16'}", "0+10x120"),
    ("mesh_config_propagation_seconds_bucket{le='+Inf'}", "0+10x120"),
    ("meshd_batches_refused_total{server='ctl-1'}", "0x120"),
    ("meshd_backups_failed_total{server='ctl-1'}", "0x120"),
];

/// For each fault: a substring of the series that it changes, the new values, and the expected
/// alerts.
const FAULTS: &[(&str, &str, &[&str])] = &[
    ("nothing", "", &[]),
    ("code='503'", "0+30x120", &["MeshErrorBudgetBurnsFast", "MeshErrorBudgetBurns"]),
    ("code='503'", "0+6x120", &["MeshErrorBudgetBurns"]),
    ("grpc='UNAVAILABLE'", "0+30x120", &["MeshErrorBudgetBurnsFast", "MeshErrorBudgetBurns"]),
    // Only clients without an agent call this service.
    ("code='502'", "0+30x120", &["MeshErrorBudgetBurnsFast", "MeshErrorBudgetBurns"]),
    ("caller_gone", "0+60x120", &["MeshCallersGiveUp"]),
    ("health='passing'", "0x120", &["MeshServiceDown"]),
    ("health='critical'", "1x120", &["MeshInstanceCritical"]),
    ("circuit_open", "1x120", &["MeshCircuitOpen"]),
    ("up{node=", "0x120", &["MeshAgentDown"]),
    ("agent_connected", "0x120", &["MeshAgentStale"]),
    ("agent_certificate", "5000x120", &["MeshAgentCertificateEnds"]),
    ("open_fds", "900x120", &["MeshAgentSaturated"]),
    ("flags='shed'", "0+6x120", &["MeshAgentSaturated"]),
    ("over_share", "0+6x120", &["MeshServiceOverShare"]),
    ("meshd_incidents", "1x120", &["MeshIncident"]),
    ("meshd_outages", "1x120", &["MeshOutage", "MeshOutageVictim"]),
    ("member_lost", "1x120", &["MeshMemberLost"]),
    ("exposed", "2x120", &["MeshPortExposed"]),
    ("file_problems", "1x120", &["MeshHostFileWrong"]),
    ("instances_refused", "1x120", &["MeshHostFileWrong"]),
    ("empty_subset", "1x120", &["MeshTrafficBroken"]),
    ("clock_skew", "1x120", &["MeshAgentClockSkew"]),
    ("rollout_stalled", "1x120", &["MeshReleaseFailed"]),
    ("pool_at_max", "1x120", &["MeshPoolAtMax"]),
    ("quota_nearly_used", "1x120", &["MeshQuotaNearlyUsed"]),
    ("ledger_filling", "1x120", &["MeshLedgerFilling"]),
    ("standby_broken", "1x120", &["MeshPeerProblem"]),
    ("host_warning", "1x120", &["MeshHostWarning"]),
    ("site_no_gateway", "1x120", &["MeshSiteDown"]),
    ("site_certificate_expiring", "1x120", &["MeshSiteCertificateExpiring"]),
    ("site_order_failing", "1x120", &["MeshSiteOrderFailing"]),
    ("metering_failing", "1x120", &["MeshMeteringFailing"]),
    ("source_failing", "1x120", &["MeshSourceFailing"]),
    ("has_leader", "0x120", &["MeshNoQuorum"]),
    ("up{server=", "0x120", &["MeshServerDown"]),
    ("parted", "1x120", &["MeshServersDiffer"]),
    ("clock_off", "-12x120", &["MeshClockOff"]),
    ("certificate='own'", "20000x120", &["MeshServerCertificateEnds"]),
    ("certificate='root'", "2000000x120", &["MeshServerCertificateEnds"]),
    ("certificates_late", "3x120", &["MeshCertificatesLate"]),
    ("admin_token", "1000000x120", &["MeshAdminTokenEnds"]),
    ("le='1'", "0x120", &["MeshChangesSlow"]),
    ("batches_refused", "0+1x120", &["MeshChangeRefused"]),
    ("backups_failed", "0+1x120", &["MeshBackupFailed"]),
];

#[test]
fn each_fault_raises_its_alerts_and_no_other() {
    let _turn = acquire_slot();
    if !has(&[Needs::Program("promtool")]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let rules = read_packaged_file("rules.yml");
    fs::write(dir.path().join("rules.yml"), &rules).unwrap();
    let mut text = "rule_files: [rules.yml]\nevaluation_interval: 1m\ntests:\n".to_owned();
    for (part, changed, alerts) in FAULTS {
        let matching = HEALTHY.iter().filter(|(series, _)| series.contains(part)).count();
        assert_eq!(matching, usize::from(!changed.is_empty()), "series with {part}");
        text += "- interval: 1m\n  input_series:\n";
        for (series, values) in HEALTHY {
            let values = if series.contains(part) { changed } else { values };
            let series = series.replace('\'', "\"");
            writeln!(text, "  - {{series: '{series}', values: '{values}'}}").unwrap();
        }
        let firing = "count by (alertname) (ALERTS{alertstate=\"firing\"})";
        write!(text, "  promql_expr_test:\n  - expr: {firing}\n    eval_time: 90m\n").unwrap();
        text += "    exp_samples:\n";
        for alert in *alerts {
            writeln!(text, "    - {{labels: '{{alertname=\"{alert}\"}}', value: 1}}").unwrap();
        }
    }
    fs::write(dir.path().join("test.yml"), text).unwrap();
    for what in [["check", "rules", "rules.yml"], ["test", "rules", "test.yml"]] {
        let mut command = Command::new("promtool");
        command.args(what).current_dir(dir.path());
        output(command, Duration::from_secs(300)).good();
    }
    let named = |line: &str| Some(line.trim().strip_prefix("- alert: ")?.to_owned());
    let all: BTreeSet<String> = rules.lines().filter_map(named).collect();
    let tried = FAULTS.iter().flat_map(|(.., alerts)| *alerts).map(|alert| (*alert).to_owned());
    assert_eq!(tried.collect::<BTreeSet<_>>(), all, "every alert is tested");
}

/// For each alert: a series, its value during a healthy hour, its value afterwards, the alert, and
/// its delay in minutes.
const ALERT_DELAYS: &[(&str, &str, &str, &str, u32)] = &[
    ("mesh_agent_instances{service='web',health='passing'}", "1", "0", "MeshServiceDown", 1),
    ("mesh_agent_instances{service='web',health='critical'}", "0", "1", "MeshInstanceCritical", 2),
    ("up{node='web-7'}", "1", "0", "MeshAgentDown", 2),
    ("mesh_agent_connected{node='web-7'}", "1", "0", "MeshAgentStale", 5),
    (
        "mesh_agent_certificate_late_timestamp_seconds{node='web-7'}",
        "60000",
        "3000",
        "MeshAgentCertificateEnds",
        5,
    ),
    ("meshd_raft_has_leader{server='ctl-1'}", "1", "0", "MeshNoQuorum", 1),
    ("up{server='ctl-1'}", "1", "0", "MeshServerDown", 2),
    ("meshd_servers_parted{server='ctl-1'}", "0", "1", "MeshServersDiffer", 1),
];

#[test]
fn alerts_fire_after_their_delay_and_not_before() {
    let _turn = acquire_slot();
    if !has(&[Needs::Program("promtool")]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("rules.yml"), read_packaged_file("rules.yml")).unwrap();
    let mut text = "rule_files: [rules.yml]\nevaluation_interval: 1m\ntests:\n".to_owned();
    for (series, well, wrong, alert, minutes) in ALERT_DELAYS {
        let series = series.replace('\'', "\"");
        writeln!(text, "- interval: 1m\n  input_series:").unwrap();
        writeln!(text, "  - {{series: '{series}', values: '{well}x59 {wrong}x60'}}").unwrap();
        text += "  promql_expr_test:\n";
        for (at, firing) in [(59 + minutes, false), (60 + minutes, true)] {
            let expr = format!("count(ALERTS{{alertname=\"{alert}\",alertstate=\"firing\"}})");
            writeln!(text, "  - expr: {expr}\n    eval_time: {at}m").unwrap();
            text += if firing { "    exp_samples: [{labels: '{}', value: 1}]\n" } else { "" };
        }
    }
    fs::write(dir.path().join("test.yml"), text).unwrap();
    let mut command = Command::new("promtool");
    command.args(["test", "rules", "test.yml"]).current_dir(dir.path());
    output(command, Duration::from_secs(300)).good();
}

/// The cases are in `outages.yml`: the text of the page, a change of leader, and the recovery.
#[test]
fn outage_alert_has_the_headline_and_outlasts_a_leader() {
    let _turn = acquire_slot();
    if !has(&[Needs::Program("promtool")]) {
        return;
    }
    let cases = "system/telemetry/prometheus/outages.yml";
    let mut command = Command::new("promtool");
    command.args(["test", "rules", cases]).current_dir(env!("CARGO_MANIFEST_DIR"));
    output(command, Duration::from_secs(300)).good();
}

#[test]
fn dashboards_are_valid_for_grafana() {
    let _turn = acquire_slot();
    if !has(&[Needs::Program("npm"), Needs::Program("python3")]) {
        return;
    }
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut check = Command::new(tests.join("../packaging/prometheus/dashboards/check"));
    // Cache the download for later runs.
    check.arg(tests.join("../target/grafana"));
    output(check, Duration::from_secs(300)).good();
}
