use super::*;

/// `rules` are those of a base chain at `hook`, and may jump to `more`.
fn listing(hook: &str, policy: &str, rules: &[&str], more: &[&str]) -> String {
    format!(
        "table inet own {{\n\tchain base {{\n\t\ttype filter hook {hook} priority 0; policy \
         {policy};\n{}\n\t}}\n\n\tchain more {{\n{}\n\t}}\n}}\n",
        rules.join("\n"),
        more.join("\n")
    )
}

/// Returns the rule that a call from 10.0.0.2 to 10.0.0.3:25 over eth0 skips, and whether that
/// is certain.
fn skipped(hook: &str, policy: &str, rules: &[&str], more: &[&str]) -> Option<(String, bool)> {
    let listing = listing(hook, policy, &[&["iif \"lo\" accept"], rules].concat(), more);
    let (client, server) = ("10.0.0.2".parse().unwrap(), "10.0.0.3:25".parse().unwrap());
    let call = CarriedCall { client, server, is_inbound: hook != "output" };
    let own = listing.replace("inet own", "inet mesh_keep");
    assert_eq!(HostFirewall::parse(&own).conflict(&call, "eth0"), None);
    let rule = HostFirewall::parse(&listing).conflict(&call, "eth0")?;
    let text = rule.text.strip_prefix('"')?.rsplit_once('"')?.0;
    Some((text.to_owned(), rule.is_certain))
}

#[test]
fn obstacles_break_calls_that_work_directly() {
    use RuleEffect::{StopsAgent, Tracks, Translates};
    let (local, lan) = ("ip saddr 127.0.0.1 accept", "ip saddr 10.0.0.0/24 tcp dport 25 accept");
    let lan_by_interface = format!("iifname \"eth0\" {lan}");
    let cases: [(&str, &[&str], _); 7] = [
        ("input", &[local, &lan_by_interface, "drop"], Some(StopsAgent)),
        ("input", &["iif \"lo\" accept", &lan_by_interface, "drop"], None),
        ("input", &[local, lan, "drop"], None),
        ("input", &["ip saddr 10.0.0.9 tcp dport 25 reject"], None),
        ("input", &["tcp dport 25 ct helper set \"ftp\""], Some(Tracks)),
        ("input", &["tcp dport 21 ct helper set \"ftp\""], None),
        ("prerouting", &["ip daddr 10.0.0.3 tcp dport 25 redirect to :26"], Some(Translates)),
    ];
    for (hook, rules, effect) in cases {
        let listing = listing(hook, "accept", rules, &[]);
        let found = HostFirewall::parse(&listing).obstacle("0.0.0.0:25".parse().unwrap());
        assert_eq!(found.map(|rule| rule.effect), effect, "{rules:?}");
    }
}

#[test]
fn limits_of_a_port_are_obstacles_unless_they_precede_loopback() {
    let (local, all) = ("iif \"lo\" accept", "tcp dport 25 accept");
    let effect = |rules: &[&str]| {
        let listing = listing("input", "drop", rules, &["reject"]);
        HostFirewall::parse(&listing).obstacle(([0; 4], 25).into()).map(|rule| rule.effect)
    };
    for limit in [
        "ct state new limit rate over 5/second burst 5 packets reject with tcp reset",
        "limit rate 5/second counter accept",
        "ct count over 3 drop",
        "meter m size 65535 { ip saddr limit rate over 1/second } drop",
        "add @open { ip saddr ct count over 3 } counter jump more",
        "xt match connlimit counter reject",
        "xt match string counter reject",
        "ct state established xt match string counter reject",
        "tcp flags psh / psh @ih,0,32 0x4f505449 drop",
        "ct state != new limit rate over 1 mbytes/second drop",
        "meta hour \"08:00\"-\"17:00\" accept",
        "xt match \"hashlimit\" counter accept",
        "ct state new xt match recent counter jump more",
        "# recent: UPDATE seconds: 30 hit_count: 6 name: DEFAULT side: source counter jump more",
    ] {
        let (rule, other) = (format!("tcp dport 25 {limit}"), format!("tcp dport 22 {limit}"));
        assert_eq!(effect(&[local, &rule, all]), Some(RuleEffect::Limits), "{rule}");
        assert_eq!(effect(&[&rule, local, all]), None, "{rule}");
        assert_eq!(effect(&[local, &other, all]), None, "{other}");
    }
    let (data, filter) = ("ct state established", "tcp dport 25 xt match string reject");
    let jumping = listing("input", "drop", &[local, &format!("{data} jump more"), all], &[filter]);
    assert!(HostFirewall::parse(&jumping).obstacle(([0; 4], 25).into()).is_some());
    assert_eq!(effect(&[local, &format!("{data} accept"), &format!("{data} {filter}"), all]), None);
    let (up_to, rest) = ("tcp dport 25 limit rate 5/second accept", "tcp dport 25 drop");
    assert_eq!(effect(&[up_to, local]), Some(RuleEffect::Limits), "the rest is accepted on lo");
    assert_eq!(effect(&[up_to, rest, local]), None);
    let (set, check) = ("tcp dport 25 xt match recent", "tcp dport 25 xt match recent reject");
    assert_eq!(effect(&[check, local, set, all]), Some(RuleEffect::Limits), "lo is not counted");
    assert_eq!(effect(&[set, check, local, all]), None);
    for log in ["limit rate 3/minute log prefix \"over\"", "limit rate 3/minute jump more"] {
        assert_eq!(effect(&[local, &format!("tcp dport 25 {log}"), all]), None, "{log}");
    }
}

#[test]
fn legacy_rules_are_read_like_those_of_nftables() {
    use RuleEffect::{Closes, Limits, Refuses, Tracks, Translates};
    let call = CarriedCall::inbound([10, 0, 0, 2].into(), ([10, 0, 0, 3], 25).into());
    let (port, syn) = ("-p tcp -m tcp --dport 25", "--tcp-flags FIN,SYN,RST,ACK SYN");
    for (rule, effect) in [
        (format!("{port} -j ACCEPT"), None),
        (format!("{port} -j LOG --log-prefix \"-j DROP\""), None),
        (format!("{port} -m comment --comment \"not -j DROP \" -j ACCEPT"), None),
        (format!("{port} ! {syn} -j DROP"), None),
        (format!("{port} --tcp-flags SYN,ACK NONE -j DROP"), None),
        (format!("-i wan+ {port} -j DROP"), None),
        ("-s 10.0.0.2/32 -p udp -m udp --dport 25 -j DROP".into(), None),
        ("-m addrtype --dst-type BROADCAST -j DROP".into(), None),
        ("-m conntrack --ctstate INVALID -j DROP".into(), None),
        (format!("{port} -m iprange --src-range 10.0.0.1-10.0.0.9 -j ACCEPT"), None),
        (format!("{port} -m iprange --src-range 10.0.0.1-10.0.0.9 -j DROP"), Some(Refuses)),
        (format!("-i eth+ {port} -j DROP"), Some(Closes)),
        (format!("-s 10.0.0.2/32 {port} {syn} -j REJECT --reject-with tcp-reset"), Some(Refuses)),
        ("! -s 10.9.0.0/16 -p tcp -m multiport --dports 1,20:30 -g bar".into(), Some(Refuses)),
        (format!("{port} -m connlimit --connlimit-above 5 -j REJECT"), Some(Limits)),
        (format!("{port} -m limit --limit 5/sec -j ACCEPT"), Some(Limits)),
        (format!("{port} -m recent ! --rcheck --name a -j bar"), Some(Limits)),
        (format!("{port} -m recent --set --name a"), Some(Limits)),
        (format!("{port} -m time --timestart 08:00:00 -j ACCEPT"), Some(Limits)),
        (format!("{port} -j CT --helper ftp"), Some(Tracks)),
        (format!("{port} -j REDIRECT --to-ports 26"), Some(Translates)),
    ] {
        let listing = LegacyRules::ALL[0].listing(&format!(
            "# Generated\n*filter\n:INPUT DROP [0:0]\n:bar - [0:0]\n-A INPUT -i lo -j ACCEPT\n\
             -A INPUT {rule}\n-A INPUT -m state --state NEW,ESTABLISHED -j ACCEPT\n\
             -A bar -j DROP\nCOMMIT\n"
        ));
        let firewall = HostFirewall::parse(&listing);
        let found = firewall.conflict(&call, "eth0").or_else(|| firewall.closure(&call, "eth0"));
        assert_eq!(found.map(|rule| rule.effect), effect, "{listing}");
    }
}

#[test]
fn rules_that_single_out_a_caller_are_found() {
    let usual = ["ct state established,related accept", "jump more"];
    for (hook, policy, rule, is_certain) in [
        ("input", "accept", "ip saddr 10.0.0.2 tcp dport 25 counter packets 0 drop", true),
        ("input", "accept", "ip saddr != 10.9.0.0/16 tcp dport { 25, 465 } reject", true),
        ("input", "accept", "iifname \"eth*\" ip saddr 10.0.0.0/8 tcp dport 20-30 drop", true),
        ("input", "drop", "meta l4proto tcp ip saddr 10.0.0.1 tcp dport 25 accept", true),
        ("input", "accept", "ip saddr { 10.0.0.1-10.0.0.2, 10.9.9.9 } tcp dport 25 drop", true),
        ("input", "drop", "ip saddr 10.0.0.3-10.0.0.9 tcp dport 25 accept", true),
        ("input", "drop", "ip daddr 10.0.0.4 tcp dport 25 accept", true),
        ("input", "drop", "ip saddr @relays tcp dport 25 accept", false),
        ("prerouting", "accept", "tcp dport 25 redirect to :2525", true),
        ("output", "accept", "tcp dport 25 reject comment \"do not accept\"", true),
        ("output", "accept", "ip daddr 10.0.0.3 tcp dport 25 dnat ip to 10.0.0.4", true),
        ("output", "accept", "tcp dport 25 meta skuid != 105 reject", false),
    ] {
        let found = skipped(hook, policy, &usual, &[rule]);
        assert_eq!(found, Some((rule.to_owned(), is_certain)));
    }
    let list = ["ip saddr 10.0.0.1 accept", "drop"];
    let found = skipped("input", "accept", &["tcp dport 25 jump more"], &list);
    assert_eq!(found, Some((list[0].to_owned(), true)));
}

#[test]
fn calls_that_would_pass_and_closed_ports_are_no_findings() {
    let cases: [(&str, &str, &[&str]); 10] = [
        ("input", "drop", &["tcp dport 7443 accept"]),
        ("input", "accept", &["iif \"eth0\" tcp dport 25 drop"]),
        ("input", "drop", &["ip saddr 10.0.0.0/8 tcp dport 25 accept"]),
        ("input", "drop", &["ip saddr 10.0.0.1 tcp dport 25 accept", "iif \"eth0\" accept"]),
        ("input", "accept", &["iif \"wan\" ip saddr 10.0.0.2 tcp dport 25 drop"]),
        ("input", "accept", &["ip saddr 10.0.0.2 udp dport 25 drop"]),
        ("input", "accept", &["ip saddr 10.0.0.2 tcp dport 25 log prefix \"drop it\""]),
        ("input", "accept", &["ip saddr 10.0.0.9 tcp dport 25 drop", "tcp dport 25 drop"]),
        ("output", "accept", &["ip daddr 10.0.0.3 return", "tcp dport 25 reject"]),
        ("output", "accept", &["fib daddr type local tcp dport 25 dnat to 172.17.0.2"]),
    ];
    for (hook, policy, rules) in cases {
        assert_eq!(skipped(hook, policy, rules, &[]), None, "{rules:?}");
    }
}

#[test]
fn tests_of_tcp_flags_are_applied_to_a_syn() {
    let met = [
        "syn",
        "syn,ack",
        "== syn",
        "! fin,rst",
        "{ syn, syn | ack }",
        "syn / fin,syn,rst,ack",
        "& (fin | syn | rst | ack) == syn",
        "& (syn|rst) != 0x0",
        "!= fin,syn / fin,syn",
    ];
    let missed = [
        "ack",
        "! fin,syn,rst,psh,ack,urg",
        "syn,rst / syn,rst",
        "0x0 / fin,syn,rst,psh,ack,urg",
        "!= syn / fin,syn,rst,ack",
        "& (fin | syn) == fin | syn",
        "& (fin|syn|rst|psh|ack|urg) == 0x0",
    ];
    for test in met.iter().chain(&missed) {
        let rule = format!("ip saddr 10.0.0.2 tcp flags {test} tcp dport 25 counter drop");
        assert_eq!(
            skipped("input", "accept", &[&rule], &[]).is_some(),
            met.contains(test),
            "{test}"
        );
    }
}

#[test]
fn refusal_is_found_where_the_address_selects_a_chain() {
    let reject = ["fib saddr type broadcast drop", "meta l4proto tcp reject with tcp reset"];
    let (barred, zone) =
        ("ip saddr 10.0.0.2 tcp dport 25 goto more", "ip saddr 10.0.0.0/24 goto more");
    let found = |policy, rules: &[&str]| skipped("input", policy, rules, &reject).map(|it| it.0);
    assert_eq!(found("accept", &[barred]).as_deref(), Some(barred));
    assert_eq!(found("drop", &[barred, "tcp dport 25 accept"]).as_deref(), Some(barred));
    assert_eq!(found("drop", &[zone, "tcp dport 25 accept"]).as_deref(), Some(zone));
    assert_eq!(found("drop", &[barred]), None, "the port is closed for everyone");
    assert_eq!(found("drop", &["ip saddr 10.9.9.9 accept", zone]), None);
}

#[test]
fn obstacles_are_found_behind_a_default_of_drop() {
    let filter =
        listing("input", "drop", &["iifname \"lo\" accept", "tcp dport { 21, 26 } accept"], &[]);
    for (rule, port, effect) in [
        ("iifname \"eth0\" tcp dport 25 counter redirect to :26", 25, Some(RuleEffect::Translates)),
        ("tcp dport 25 counter xt target \"DNAT\"", 25, Some(RuleEffect::Translates)),
        ("tcp flags syn / fin,syn,rst,ack tcp dport 21 xt target CT", 21, Some(RuleEffect::Tracks)),
        ("counter xt target CT", 21, None),
    ] {
        let early = listing("prerouting", "accept", &[rule], &[]).replace("inet own", "ip early");
        let found = HostFirewall::parse(&(early + &filter)).obstacle(([0; 4], port).into());
        assert_eq!(found.map(|rule| rule.effect), effect, "{rule}");
    }
}
