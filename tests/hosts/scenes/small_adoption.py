"""The adoption of two hosts, which is small enough for an emulated machine with an old kernel."""

from fleet import Fleet, eventually, expect

from scenes.transparent import CALLEE, CALLER, LATE_AGENT, join

SERVERS = """
for port in 7000 7001 7002 7003; do
    systemd-run --quiet --unit=echo-$port socat TCP-LISTEN:$port,fork,reuseaddr PIPE
done
"""
# The unit has one long connection and many short ones, which an old kernel names differently.
CLIENT = f"""
cat >/usr/local/bin/call <<'END'
#!/bin/sh
echo ok | socat -t 120 - TCP:{CALLEE}:7001 | grep ok || echo failed
END
chmod +x /usr/local/bin/call
systemd-run --quiet --unit=shop --uid=daemon -p StandardOutput=append:/root/calls sh -c \\
    '{{ socat -u TCP:{CALLEE}:7000 -; echo closed; }} & while sleep 0.5; do call; done'
"""
BOOT_JOB = """
printf '[Service]\\nType=oneshot\\nExecStart=sleep 1\\n[Install]\\nWantedBy=multi-user.target\\n' \\
    >/etc/systemd/system/hello.service
systemctl enable --now hello
"""
# These call only while their host boots or shuts down, and have ended before a late agent starts.
RARE_CALLERS = f"""
cat >/usr/local/bin/call <<'END'
#!/bin/sh
echo $1 | socat -t 60 - TCP:{CALLEE}:$1 >>/root/calls || echo failed >>/root/calls
END
chmod +x /usr/local/bin/call; cd /etc/systemd/system; : >/root/calls
unit() {{
    printf '[Unit]\\nWants=network-online.target\\nAfter=network-online.target\\n' >$1.service
    printf "[Service]\\nType=oneshot\\n$2\\n[Install]\\nWantedBy=multi-user.target\\n" >>$1.service
}}
unit hello 'ExecStart=sleep 1\\nExecStart=call 7000'
unit goodbye 'RemainAfterExit=yes\\nExecStop=sleep 2\\nExecStop=call 7001'
printf '[Unit]\\nBefore=network.target\\n[Service]\\nExecStart=sleep infinity\\n' >daemon.service
printf 'ExecStopPost=sleep 3\\nExecStopPost=call 7003\\n' >>daemon.service
systemctl add-wants multi-user.target daemon; systemctl start daemon
# The agent waits for the first of these units, and the second runs after the agent has stopped.
printf '[Unit]\\nAfter=network.target\\nBefore=network-online.target\\n' >early.service
printf '[Service]\\nType=oneshot\\nExecStart=call 7002\\n' >>early.service
printf '[Unit]\\nDefaultDependencies=no\\n[Service]\\nExecStart=true\\n' >late.service
systemctl add-wants network-online.target early; systemctl add-wants final.target late
systemctl enable hello; systemctl enable --now goodbye
"""
FLOATING = "10.77.0.100"
DISCOVER = "cd; mesh service discover --all --out fleet --force; cat fleet/*"
ADOPT = "cd; mesh service adopt --from fleet --max-wait 5m"


def two_hosts_adopted(fleet: Fleet) -> None:
    """A caller loses no call to an adoption and its undo, and another user loses its access."""

    def calls() -> list[str]:
        return lab.sh(CALLER, "cat /root/calls").split()

    def expect_calls(stranger: str) -> None:
        count = len(calls())
        eventually("the calls go on", 30, lambda: len(calls()) > count + 2)
        expect(set(calls()) == {"ok"}, f"the calls were {calls()}")
        outcome = lab.sh(CALLER, "runuser -u nobody call").strip()
        expect(outcome == stranger, f"the call of another user: {outcome}")

    def is_observed() -> bool:
        return len(lab.asked("service discover --all", host=CALLEE)["rules"]) >= 2

    with fleet.own_hosts("small", CALLEE, CALLER) as lab:
        lab.sh(CALLEE, SERVERS)
        eventually(
            "the servers listen",
            30,
            lambda: lab.sh(CALLEE, "ss -Hlnt | grep -c :700[012]") == "3\n",
        )
        lab.sh(CALLER, CLIENT + BOOT_JOB)
        join(fleet, lab, adopt=True)
        eventually("both calls are observed", 60, is_observed)
        expect("hello.service" in lab.sh(CALLEE, DISCOVER), "the job of a boot is not named")
        lab.sh(CALLER, "systemctl restart hello")
        expect("hello.service" not in lab.sh(CALLEE, DISCOVER), "a job that has run is named")
        lab.sh(CALLEE, f"{ADOPT} --audit-for 10s --check-for 5s", timeout=600)
        expect_calls(stranger="failed")
        lab.sh(CALLEE, f"{ADOPT} --undo", timeout=600)
        expect_calls(stranger="ok")


def boot_observed(fleet: Fleet) -> None:
    """Calls that only a boot and a shutdown make get rules, and work after the adoption."""

    def reboot() -> None:
        lab.sh(CALLER, ": >/root/calls")
        lab.lab("stop", CALLER)
        lab.lab("start", CALLER)
        eventually("all units call", 60, lambda: len(calls()) >= 4)
        expect(sorted(calls()) == ["7000", "7001", "7002", "7003"], f"the calls were {calls()}")

    def calls() -> list[str]:
        return lab.sh(CALLER, "cat /root/calls").split()

    def proposal() -> dict:
        return lab.asked("service discover --all", host=CALLEE)

    with fleet.own_hosts("rare", CALLEE, CALLER) as lab:
        lab.sh(CALLEE, SERVERS)
        lab.sh(CALLER, RARE_CALLERS + LATE_AGENT)
        join(fleet, lab, adopt=True)
        eventually("both hosts observe", 60, lambda: proposal()["hosts"] == 2)
        reboot()
        eventually("both hosts observe again", 60, lambda: proposal()["hosts"] == 2)
        found = proposal()
        rules = {(rule["from"], rule["to"]) for rule in found["rules"]}
        expect(rules == {("hello", "echo-7000"), ("goodbye", "echo-7001")}, f"proposed: {found}")
        files = lab.sh(CALLEE, DISCOVER)
        expect("hello.service," not in files, "a job that has run is named")
        for gap in ("port 7002, for early on", "port 7003, for daemon on", "late.service, which"):
            expect(gap in files, f"{gap!r} is not in {files}")
        lab.sh(CALLEE, f"ip address add {FLOATING}/24 dev eth0")
        lab.sh(CALLER, f"socat -u /dev/null TCP:{FLOATING}:7000")
        gaps = [gap["subject"] for gap in proposal()["gaps"] if "failover" in gap["subject"]]
        expect(gaps == [f"a failover of {FLOATING}, if it floats"], f"the failovers are {gaps}")
        expect("boot" not in lab.sh(CALLER, "nft list tables"), "the boot's table remains")
        lab.sh(CALLEE, f"{ADOPT} --audit-for 2s --check-for 2s", timeout=600)
        reboot()
