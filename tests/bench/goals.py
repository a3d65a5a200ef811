"""Our agents against their goals, and against themselves: ratios of runs that followed each other, for a
machine's speed changes from minute to minute."""
import math, statistics

from control import lines_of

HAPROXY = ("haproxy", "haproxy-h2", "haproxy28")
# label, test, column, the best of which peers, goal, whether more is better
RATIOS = [
    ("HTTP/1.1, 16 connections", "h1_c16", "rps_core", ("haproxy-h2",), 1.4, True),
    ("HTTP/1.1, 64 connections", "h1_c64", "rps_core", ("haproxy-h2",), 1.4, True),
    ("HTTP/1.1, 256 connections", "h1_c256", "rps_core", ("haproxy-h2",), 1.8, True),
    ("HTTP/1.1, 1 connection, p50", "h1_c1", "p50", (*HAPROXY, "nginx"), 0.85, False),
    ("HTTP/1.1, 2,000 requests/s, p50 above `direct`", "h1_r2000", "added_p50", ("nginx",), 0.85, False),
    ("... p99", "h1_r2000", "p99", ("nginx",), 0.95, False),
    ("... CPU", "h1_r2000", "cpu_100k", ("nginx",), 0.9, False),
    ("HTTP/2", "h2_4x32", "rps_core", HAPROXY, 1.5, True),
    ("gRPC", "grpc_4x32", "rps_core", HAPROXY, 2.5, True),
    ("gRPC, 2,000 calls/s, p50", "grpc_r2000", "p50", HAPROXY, 0.8, False),
    ("TCP, 1 connection, p50", "tcp_pp1", "p50", ("nginx",), 0.95, False),
    ("TCP, 64 connections", "tcp_pp64", "rps_core", HAPROXY, 1.7, True),
    ("TCP, upload", "tcp_up1", "gbps_core", ("envoy",), 1.3, True),
    ("TCP, 8 uploads", "tcp_up8", "gbps_core", ("envoy",), 1.3, True),
    ("TCP, download", "tcp_down1", "gbps_core", ("envoy",), 1.3, True),
    ("New TCP connections", "conn_tcp", "rps_core", ("envoy",), 5.5, True),
    ("A new connection for each request", "conn_http", "rps_core", ("haproxy-h2",), 1.1, True),
]

def by_round(recs, peer, test, column):
    if column == "added_p50":
        direct = by_round(recs, "direct", test, "p50")
        return {at: p50 - direct[at] for at, p50 in by_round(recs, peer, test, "p50").items() if at in direct}
    own = (r for r in recs if r["rec"] == "run" and (r["peer"], r["test"]) == (peer, test))
    return {r["round"]: r["res"][column] for r in own if r["res"] and r["res"].get(column) and not r["res"]["errors"] + r["res"]["non2xx"]}

def interval(ratios):
    """their median, and the two of them between which the true one lies with 95 % (the sign test); of
    fewer than six, the least and the most"""
    ratios, count = sorted(ratios), len(ratios)
    tail = lambda left_out: sum(math.comb(count, below) for below in range(left_out + 1)) / 2**count
    left_out = max((some for some in range(count // 2) if tail(some) <= 0.025), default=0)
    return [statistics.median(ratios), ratios[left_out], ratios[-1 - left_out]] if ratios else None

def paired(recs, subject, other, test, column):
    own, others = (by_round(recs, peer, test, column) for peer in (subject, other))
    return interval([own[at] / others[at] for at in own if at in others])

def ratios(recs, subject):
    """for each goal the peer that is hardest to beat, and the ratio to it"""
    found = {}
    for label, test, column, peers, _, more in RATIOS:
        each = [(paired(recs, subject, peer, test, column), peer) for peer in peers]
        each = [one for one in each if one[0]]
        if each: found[label] = (min if more else max)(each)
    return found

def show(ratio):
    return f"{ratio[0]:.2f} ({ratio[1]:.2f}-{ratio[2]:.2f})"

def table(result):
    def row(label, against, shown, value, goal, more):
        is_met = value >= goal if more else value <= goal
        return [label, against, shown, f"{'>=' if more else '<='} {goal}", "met" if is_met else "**missed**"]
    rows, subject = [], result["subject"]
    for label, *_, goal, more in RATIOS:
        if label in result["ratios"]:
            ratio, peer = result["ratios"][label]
            rows.append(row(label, peer, show(ratio), ratio[0], goal, more))
    own = {name: three[0] for name, three in result["memory"][subject].items() if three}
    alone = [
        ("Memory of an idle pair, MiB", own.get("idle_pss"), 12, False),
        ("... for an idle HTTP connection, KiB", own.get("c1000_http per_conn_kb"), 3.2, False),
        ("... for an idle TCP connection, KiB", own.get("c1000_tcp per_conn_kb"), 8, False),
        ("... for a service, KiB", own.get("svc1000_pss") and (own["svc1000_pss"] - own["idle_pss"]) * 1024 / 990, 5, False),
        ("Start with 1,000 services, s", own.get("start_s1000"), 0.2, False),
        ("Requests/s with 1,000 services, to those with 10", result["kept_with_1000_services"].get(subject), 0.97, True),
        ("Requests/s per core with two workers, to those with one", result["kept_with_two_workers"].get(subject), 0.85, True),
    ]
    rows += [row(label, "", f"{value:.2f}", value, goal, more) for label, value, goal, more in alone if value]
    return lines_of(["", "against", "ours", "goal", ""], rows)
