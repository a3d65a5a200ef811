#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

use std::net::SocketAddr;

use proptest::prelude::*;

use super::*;

/// A file with every key.
const FULL: &str = r#"# the shop's old config names addresses
users = ["shop", "1001"]
units = ["web.service", "/batch.slice/nightly.service"]
to = ["10.0.0.0/8", "fd00::/8"]
ports = [5432, "8000-8099"]
except = ["10.9.0.0/16"]
except_ports = [9100]
names = false
except_from = ["10.0.9.9"]
agent = "proxy"
"#;

fn table(settings: &Settings) -> Table {
    let door = |service: &str, mode| ServicePort { service: service.parse().unwrap(), mode };
    Table {
        agent: 991,
        agent_ports: Ports::USUAL,
        own: [7300, 7301, 7302, 7443, 9300].into(),
        open: [7300, 7301, 7302, 7443].into(),
        users: [1000, 1001].into(),
        units: settings.units.iter().cloned().collect(),
        reach: settings.reach.clone(),
        names: settings.names,
        doors: [
            (8080, door("orders", Plaintext::Strict)),
            (8081, door("cache", Plaintext::Audit)),
            (8082, door("web", Plaintext::Permissive)),
        ]
        .into(),
        except_from: settings.except_from.clone(),
    }
}

fn full() -> Table {
    table(&parse("intercept.toml", FULL).unwrap())
}

#[test]
fn virtual_ip_script_redirects_all_ports_but_ssh() {
    let removal = "table ip mesh_virtual_ips\ndelete table ip mesh_virtual_ips\n";
    assert_eq!(virtual_ip_script(None), removal);
    let script = virtual_ip_script(ports_from(16001));
    assert!(script.starts_with(removal), "{script}");
    for rule in [
        "ip daddr 127.64.0.0/10 tcp dport != 22 redirect to :16001-16032",
        "tcp dport 16001-16032 ct status snat reject with tcp reset",
    ] {
        assert!(script.contains(rule), "{script}");
    }
}

#[test]
fn every_key_is_read() {
    let settings = parse("intercept.toml", FULL).unwrap();
    assert_eq!(settings.users, ["shop", "1001"]);
    let units: Vec<&str> = settings.units.iter().map(UnitPath::as_str).collect();
    assert_eq!(units, ["/system.slice/web.service", "/batch.slice/nightly.service"]);
    let shown = |items: &[Net]| items.iter().map(Net::to_string).collect::<Vec<_>>();
    assert_eq!(shown(&settings.reach.to), ["10.0.0.0/8", "fd00::/8"]);
    assert_eq!(shown(&settings.reach.except), ["10.9.0.0/16"]);
    assert_eq!(shown(&settings.except_from), ["10.0.9.9"]);
    let ports: Vec<String> = settings.reach.ports.iter().map(Ports::to_string).collect();
    assert_eq!(ports, ["5432", "8000-8099"]);
    assert_eq!(settings.reach.except_ports, [Ports::one(9100).unwrap()]);
    assert_eq!(settings.agent.as_deref(), Some("proxy"));
    assert_eq!(parse("intercept.toml", ""), Ok(Settings::default()));
}

#[test]
fn errors_give_position_and_expectation() {
    let cases = [
        ("user = [\"a\"]", "1:1: unknown key \"user\", expected \"users\""),
        (
            "users = [\"a b\"]",
            "1:10: users is \"a b\", expected a user's name or number such as \"shop\"",
        ),
        (
            "users = []",
            "1:9: users is an empty array, expected a list in which each item is a user's name or number such as \"shop\"",
        ),
        (
            "units = [\"web\"]",
            "1:10: unit \"web\" is no service, scope or slice, expected a name such as web.service, or a full path",
        ),
        (
            "units = [\"/a/\\\"b\"]",
            "1:10: units is \"/a/\\\"b\", expected a unit such as \"web.service\", or its path",
        ),
        (
            "users = [\"a\"]\nto = [\"10.0.0.1/8\"]",
            "2:7: network \"10.0.0.1/8\" has host bits set, expected \"10.0.0.0/8\"",
        ),
        (
            "users = [\"a\"]\nto = [\"10/8\"]",
            "2:7: network is \"10/8\", expected one such as \"10.0.0.0/8\", or an address",
        ),
        ("users = [\"a\"]\nports = [0]", "2:10: ports is 0, expected a number from 1 to 65535"),
        (
            "users = [\"a\"]\nports = [\"9-8\"]",
            "2:10: ports are \"9-8\", expected a port such as 5432, or a range such as \"8000-8099\"",
        ),
        ("ports = [80]", "1:9: ports has no effect without users or units"),
    ];
    for (text, want) in cases {
        let errors = parse("i", text).expect_err(text);
        let shown = errors[0].to_string();
        assert_eq!(shown.lines().next(), Some(format!("i:{want}").as_str()), "{text}");
    }
}

/// Review any change to this script carefully, because a mistake can lock operators out of a host.
#[test]
fn script_matches_expected_text() {
    let want = r#"table inet mesh
delete table inet mesh
table inet mesh {
	set unit_<batch> {
		type cgroupsv2
		comment "/batch.slice/nightly.service"
	}
	set unit_<web> {
		type cgroupsv2
		comment "/system.slice/web.service"
	}
	chain outbound {
		type nat hook output priority -110; policy accept;
		tcp flags & (fin | syn | rst | ack) != syn return
		tcp dport { 22 } return comment "ssh"
		meta skuid { 991 } return comment "the agent's own"
		ip daddr { 127.0.0.0/8 } return comment "loopback"
		ip6 daddr { ::1 } return comment "loopback"
		tcp dport { 7300-7302, 7443, 9300, 15001-15032 } return comment "the mesh itself"
		ip daddr { 10.9.0.0/16 } return comment "except"
		tcp dport { 9100 } return comment "except_ports"
		meta skuid { 1000, 1001 } ip daddr { 10.0.0.0/8 } tcp dport { 5432, 8000-8099 } redirect to :15001-15032 comment "users"
		meta skuid { 1000, 1001 } ip6 daddr { fd00::/8 } tcp dport { 5432, 8000-8099 } redirect to :15001-15032 comment "users"
		socket cgroupv2 level 2 @unit_<batch> ip daddr { 10.0.0.0/8 } tcp dport { 5432, 8000-8099 } redirect to :15001-15032 comment "unit /batch.slice/nightly.service"
		socket cgroupv2 level 2 @unit_<batch> ip6 daddr { fd00::/8 } tcp dport { 5432, 8000-8099 } redirect to :15001-15032 comment "unit /batch.slice/nightly.service"
		socket cgroupv2 level 2 @unit_<web> ip daddr { 10.0.0.0/8 } tcp dport { 5432, 8000-8099 } redirect to :15001-15032 comment "unit /system.slice/web.service"
		socket cgroupv2 level 2 @unit_<web> ip6 daddr { fd00::/8 } tcp dport { 5432, 8000-8099 } redirect to :15001-15032 comment "unit /system.slice/web.service"
	}
	chain arriving {
		type filter hook input priority 0; policy accept;
		tcp flags & (fin | syn | rst | ack) != syn accept
		tcp dport 15001-15032 ct status snat limit rate 10/minute log prefix "mesh: refused, as its source was changed: "
		tcp dport 15001-15032 ct status snat reject with tcp reset
	}
	set callers4 {
		type ipv4_addr . inet_service
		size 16384
		flags dynamic,timeout
		timeout 1d
	}
	set callers6 {
		type ipv6_addr . inet_service
		size 16384
		flags dynamic,timeout
		timeout 1d
	}
	chain inbound {
		type filter hook input priority 0; policy accept;
		tcp flags & (fin | syn | rst | ack) != syn accept
		iif lo ip daddr 127.0.0.0/8 accept
		iif lo ip saddr != 127.0.0.0/8 accept
		iif lo ip6 daddr ::1 accept
		iif lo ip6 saddr != ::1 accept
		tcp dport { 8080-8082 } update @callers4 { ip saddr . tcp dport counter }
		tcp dport { 8080-8082 } update @callers6 { ip6 saddr . tcp dport counter }
		ip saddr { 10.0.9.9 } accept comment "except_from"
		tcp dport 8081 limit rate 10/minute log prefix "mesh: cache called in plain: "
		tcp dport { 8080 } reject with tcp reset
	}
	set dialed4 {
		type ipv4_addr . inet_service
		size 16384
		flags dynamic,timeout
		timeout 1d
	}
	set dialed6 {
		type ipv6_addr . inet_service
		size 16384
		flags dynamic,timeout
		timeout 1d
	}
	chain dialed {
		type filter hook prerouting priority -110; policy accept;
		fib daddr type != local accept
		tcp flags & (fin | syn | rst | ack) != syn accept
		iif lo ip daddr 127.0.0.0/8 accept
		iif lo ip saddr != 127.0.0.0/8 accept
		iif lo ip6 daddr ::1 accept
		iif lo ip6 saddr != ::1 accept
		tcp dport { 8080-8082 } update @dialed4 { ip saddr . tcp dport counter }
		tcp dport { 8080-8082 } update @dialed6 { ip6 saddr . tcp dport counter }
		ip saddr { 10.0.9.9 } accept comment "except_from"
		tcp dport { 8080 } reject with tcp reset
	}
	chain probes {
		type filter hook output priority -300; policy accept;
		tcp dport { 8080 } ip saddr 127.0.0.1 ip daddr != 127.0.0.0/8 notrack
		tcp dport { 8080 } ip6 saddr ::1 ip6 daddr != ::1 notrack
		tcp sport { 8080 } tcp flags & rst == rst ip daddr 127.0.0.1 ip saddr != 127.0.0.0/8 notrack
		tcp sport { 8080 } tcp flags & rst == rst ip6 daddr ::1 ip6 saddr != ::1 notrack
	}
}
"#;
    let name = |unit: &str| unit_set(&unit.parse().unwrap());
    let want = want
        .replace("unit_<batch>", &name("/batch.slice/nightly.service"))
        .replace("unit_<web>", &name("web.service"));
    let released = want.split("\tset dialed4").next().unwrap().replace("-110", "-100") + "}\n";
    let script = full().script();
    let (head, rest) = script.split_once("\tset stale4").unwrap();
    let (after_nat, tail) = rest.split_once("\tchain arriving").unwrap();
    assert_eq!(format!("{head}\tchain arriving{tail}"), want);
    assert_eq!(after_nat.matches("goto missed").count(), want.matches("redirect to").count());
    assert_eq!(after_nat.matches("return comment").count(), want.matches("return comment").count());
    let want = script;
    for stored in [&released, &want] {
        assert_eq!(with_forwarding_rules(stored), want);
    }
    assert_eq!(units_of(&want), full().units.into_iter().collect::<Vec<_>>());
}

#[test]
fn empty_table_only_deletes() {
    let mut table = table(&Settings::default());
    table.users.clear();
    // SSH and the mesh's own ports generate no rules.
    table.doors = [(22, table.doors[&8080].clone()), (7443, table.doors[&8080].clone())].into();
    assert!(table.is_empty());
    assert_eq!(table.script(), "table inet mesh\ndelete table inet mesh\n");
}

#[test]
fn first_matching_rule_decides() {
    let table = full();
    let cases = [
        (1000, "/", "10.1.2.3:5432", true, "users"),
        (1000, "/", "10.1.2.3:8099", true, "users"),
        (1000, "/", "10.1.2.3:8100", false, "no rule takes it"),
        (1000, "/", "11.1.2.3:5432", false, "no rule takes it"),
        (1000, "/", "[fd00::7]:5432", true, "users"),
        (1000, "/", "[::ffff:10.1.2.3]:5432", true, "users"),
        (1002, "/", "10.1.2.3:5432", false, "no rule takes it"),
        (
            1002,
            "/system.slice/web.service/x",
            "10.1.2.3:5432",
            true,
            "unit /system.slice/web.service",
        ),
        (1002, "/system.slice/web.service-x", "10.1.2.3:5432", false, "no rule takes it"),
        (1000, "/", "10.9.2.3:5432", false, "except"),
        (1000, "/", "10.1.2.3:9100", false, "except_ports"),
        (1000, "/", "10.1.2.3:22", false, "ssh"),
        (1000, "/", "10.1.2.3:7443", false, "the mesh itself"),
        (1000, "/", "127.0.0.1:5432", false, "loopback"),
        (991, "/system.slice/web.service", "10.1.2.3:5432", false, "the agent's own"),
    ];
    for (uid, cgroup, to, taken, reason) in cases {
        let verdict = table.taken(Caller { uid, cgroup }, to.parse().unwrap());
        assert_eq!(
            verdict,
            Verdict { taken, why: reason.to_owned() },
            "user {uid} in {cgroup} to {to}"
        );
    }
}

#[test]
fn virtual_ips_are_intercepted_for_every_user() {
    let settings = parse("intercept.toml", "names = true\n").unwrap();
    let table = Table { users: [].into(), doors: [].into(), ..table(&settings) };
    let rule =
        "ip daddr { 127.64.0.0/10 } meta l4proto tcp redirect to :15001-15032 comment \"names\"";
    assert!(table.script().contains(rule), "{}", table.script());
    for (uid, to, taken) in [
        (1000, "127.64.0.1:80", true),
        (1000, "127.127.255.254:7443", true),
        (991, "127.64.0.1:80", true),
        (1000, "127.64.0.1:22", false),
        (1000, "127.0.0.1:80", false),
        (1000, "127.128.0.1:80", false),
        (1000, "10.1.2.3:80", false),
    ] {
        let verdict = table.taken(Caller { uid, cgroup: "/" }, to.parse().unwrap());
        assert_eq!(verdict.taken, taken, "user {uid} to {to}: {}", verdict.why);
    }
}

fn nets() -> impl Strategy<Value = Vec<Net>> {
    let net = (any::<u32>(), 0..=32u8).prop_map(|(bits, prefix)| {
        let mask = u32::MAX.checked_shr(u32::from(prefix)).unwrap_or(0);
        format!("{}/{prefix}", Ipv4Addr::from(bits & !mask)).parse().unwrap()
    });
    prop::collection::vec(net, 0..4)
}

fn ports() -> impl Strategy<Value = Vec<Ports>> {
    let range = (1..=u16::MAX, 1..=u16::MAX)
        .prop_map(|(a, b)| format!("{}-{}", a.min(b), a.max(b)).parse().unwrap());
    prop::collection::vec(range, 0..4)
}

fn any_table() -> impl Strategy<Value = Table> {
    let mode = prop::sample::select(Plaintext::ALL.map(|(_, mode)| mode).to_vec());
    let door = mode.prop_map(|mode| ServicePort { service: "a".parse().unwrap(), mode });
    let doors = prop::collection::btree_map(prop_oneof![Just(22), any::<u16>()], door, 0..5);
    let users = prop::collection::btree_set(0..4u32, 0..4);
    let flags = (any::<bool>(), any::<bool>());
    (0..4u32, users, flags, (nets(), nets()), (ports(), ports()), doors).prop_map(
        |(agent, users, (unit, names), (to, except), (ports, except_ports), doors)| Table {
            agent,
            agent_ports: Ports::USUAL,
            own: [7443].into(),
            open: [7443].into(),
            users,
            units: unit.then(|| "web.service".parse().unwrap()).into_iter().collect(),
            reach: Destinations { to, ports, except, except_ports },
            names,
            doors,
            except_from: Vec::new(),
        },
    )
}

proptest! {
    /// No settings can lock out SSH. The agent's own connections are redirected only when they go
    /// to a virtual IP, and the agent rejects those.
    #[test]
    fn ssh_and_agent_are_never_intercepted(
        table in any_table(), uid in 0..4u32, ip in any::<u32>(), port in 1..=u16::MAX
    ) {
        let ip = IpAddr::from(Ipv4Addr::from(ip));
        let taken = |uid, port| {
            let caller = Caller { uid, cgroup: "/system.slice/web.service" };
            table.taken(caller, SocketAddr::new(ip, port)).taken
        };
        let is_name = table.names && Net::NAMES.contains(ip);
        prop_assert!(!taken(uid, 22));
        prop_assert!(is_name || (!taken(uid, PORT) && !taken(uid, 7443)));
        prop_assert_eq!(taken(table.agent, port), is_name && port != 22);
    }

    /// The same property for the script: exemptions precede redirects, and SSH is never rejected.
    #[test]
    fn script_lists_exemptions_first(table in any_table()) {
        let script = table.script();
        let lines: Vec<&str> = script.lines().map(str::trim).collect();
        let at = |text: &str| lines.iter().position(|line| line.contains(text));
        let takes = |line: &&str| line.contains("redirect to");
        if let Some(first) = lines.iter().position(&takes) {
            prop_assert!(at("tcp dport { 22 } return").is_some_and(|at| at < first), "{script}");
        }
        let others = |line: &&str| takes(line) && !line.ends_with("comment \"names\"");
        if let Some(first) = lines.iter().position(others) {
            let own = at("return comment \"the agent's own\"");
            prop_assert!(own.is_some_and(|at| at < first), "{script}");
        }
        // Skip the chain that protects the agent's ports.
        let doors = lines.iter().skip(at("chain inbound").unwrap_or(lines.len()));
        for line in doors.filter(|line| line.contains("reject")) {
            let ports = line.split(['{', '}']).nth(1).unwrap().split(", ").map(str::trim);
            for port in ports {
                let spared = ["22", "7443", "15001"].contains(&port);
                prop_assert!(!spared, "{line}");
            }
        }
    }

    #[test]
    fn merging_preserves_nets_and_ports(
        nets in nets(), ports in ports(), ip in any::<u32>(), port in any::<u16>()
    ) {
        let ip = IpAddr::from(Ipv4Addr::from(ip));
        let within = |nets: &[Net]| nets.iter().any(|net| net.contains(ip));
        prop_assert_eq!(within(&nets), within(&Net::merged(&nets)));
        let among = |ports: &[Ports]| ports.iter().any(|one| one.contains(port));
        prop_assert_eq!(among(&ports), among(&Ports::merged(&ports)));
    }
}
