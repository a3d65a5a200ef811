"""The adoption of two hosts, which is small enough for an emulated machine with an old kernel."""

from fleet import Fleet, eventually, expect

from scenes.transparent import CALLEE, CALLER, join

SERVERS = """
for port in 7000 7001; do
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
            "the servers listen", 30, lambda: lab.sh(CALLEE, "ss -Hlnt | grep -c :700[01]") == "2\n"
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
