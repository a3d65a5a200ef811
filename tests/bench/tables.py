#!/usr/bin/env python3
"""Writes the tables of docs/reference/performance.md from results, so that no figure is typed by hand.

    ./tables.py headline RUN1.jsonl RUN2.jsonl...    repeated runs of run.py --pairwise -> tests/results/headline.json
    ./tables.py digest PIN1.jsonl [FREE2.jsonl]      results of run.py, by profile -> tests/results/bench.json
    ./tables.py features results/RUN.jsonl...        prints what its phase `instructions` counted
    ./tables.py telemetry results/RUN.jsonl          prints ours beside ours-telemetry
    ./tables.py write                                tests/results -> docs/reference/performance.md, its chart, README.md
    ./tables.py check                                whether the page says what the results say

Results from a debug build or a failed run are refused.
"""
import json, math, os, re, statistics, sys, textwrap

import builds, control, headline
import run as harness
from control import dig, lines_of

ROOT = os.path.dirname(os.path.abspath(__file__))
RESULTS = os.path.join(ROOT, "..", "results")
PAGE = os.path.join(ROOT, "..", "..", "docs", "reference", "performance.md")
CHART = os.path.join(ROOT, "..", "..", "docs", "images", "performance.svg")
README = os.path.join(ROOT, "..", "..", "README.md")
BASELINES = ("direct", "floor")
# the proxies of the README
NAMES = {"ours": "mesh", "haproxy": "HAProxy", "nginx": "nginx", "envoy": "Envoy"}

# label, test, column of its runs, whether more is better
ROWS = [
    ("HTTP/1.1, 1 connection: p50, us", "h1_c1", "p50", False),
    ("HTTP/1.1, 64 connections: requests/s per proxy core", "h1_c64", "rps_core", True),
    ("HTTP/1.1, 256 connections: requests/s per proxy core", "h1_c256", "rps_core", True),
    ("HTTP/1.1, 2,000 requests/s: p50, us", "h1_r2000", "p50", False),
    ("... p99, us", "h1_r2000", "p99", False),
    ("... CPU seconds per 100,000 requests, both proxies", "h1_r2000", "cpu_100k", False),
    ("HTTP/2, 4 connections of 32 streams: requests/s per proxy core", "h2_4x32", "rps_core", True),
    ("gRPC, 2,000 calls/s: p50, us", "grpc_r2000", "p50", False),
    ("TCP, 64-byte round trip: p50, us", "tcp_pp1", "p50", False),
    ("... during an upload to the same service: p50, us", "tcp_beside", "p50", False),
    ("TCP, 64 connections: round trips/s per proxy core", "tcp_pp64", "rps_core", True),
]
# Test and column of the rows that vary too much between rounds to be published.
NOISY = {("h1_r2000", "p99"), ("h2_4x32", "rps_core"), ("tcp_beside", "p50"), ("tcp_pp64", "rps_core")}
# label, path in a "mem" record
MEMORY = [
    ("Memory of both proxies, idle, MiB", ("idle_pss",)),
    ("... per idle HTTP connection (of 1,000), KiB", ("c1000_http", "per_conn_kb")),
    ("... per idle TCP connection (of 1,000), KiB", ("c1000_tcp", "per_conn_kb")),
    ("... with 1,000 services, MiB", ("svc1000_pss",)),
    ("Startup, 10 services, s", ("start_s10",)),
    ("Startup, 1,000 services, s", ("start_s1000",)),
]
# adapter, what its services have
FEATURES = [
    ("ours", "None (baseline)"),
    ("released", "None, with {released}"),
    ("ours-timeouts", "`per_try_timeout`, `idle_timeout`"),
    ("ours-retry", "`retry` on resets, timeouts and 503"),
    ("ours-hedge", "`hedge`, never triggered"),
    ("ours-outlier", "`outlier`"),
    ("ours-circuit", "`circuit` with `open_at` and a fallback"),
    ("ours-adaptive", "`concurrency = \"adaptive\"`"),
    ("ours-limit", "Rate limit by identity, with response headers"),
    ("ours-regex", "Route with a path regex and a query match"),
    ("ours-many", "Three instances per service"),
    ("ours-sticky", "... with `maglev` and a new cookie in each response"),
    ("ours-ring", "... with `ring_hash` by caller"),
    ("ours-random", "... with `random`"),
    ("ours-weights", "... with unequal `weight`"),
    ("ours-turns", "... with `round_robin`"),
    ("ours-least", "... with `least_request`"),
    ("ours-zones", "... with `slow_start` and `locality`"),
    ("ours-split", "Weighted split over two services"),
    ("ours-cors", "Route with `cors`"),
    ("ours-redirect", "Route with `redirect`, not matched"),
    ("ours-respond", "Direct response (no upstream request)"),
    ("ours-shared", "Global rate limit"),
    ("ours-meter", "Usage meter"),
    ("ours-meter-keys", "... keyed by route and a header"),
    ("ours-quota", "Daily quota by identity"),
    ("ours-slowed", "`bandwidth` throttle, never reached"),
    ("ours-fault", "`fault` configured, no request affected"),
    ("ours-routes", "20 routes on path and header, none matched"),
    ("ours-steer", "Path rewrite and header changes"),
    ("ours-mirror", "`mirror` of every request"),
    ("ours-outside", "External service without TLS (one agent only)"),
    ("ours-outside-tls", "External service with TLS (one agent only)"),
    ("ours-telemetry", "Every request logged to a file, 1 % traced"),
    ("ours-rules", "20 deny rules on method and path"),
]

def three(values):
    """median, least and most"""
    found = [v for v in values if v is not None]
    return [harness.med(found), min(found), max(found)] if found else None

def by_round(recs, peer, test, column):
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

def show(ratio):
    return f"{ratio[0]:.2f} ({ratio[1]:.2f}-{ratio[2]:.2f})"

def succeeded(res):
    return bool(res and (res.get("ok") or res.get("gbps")) and not res["errors"] and not res["non2xx"])

def summaries(runs, peers, rows):
    """A round with any error has failed and is left out. There is a figure only if most rounds succeeded."""
    tests = {}
    for _, test, column, _ in rows:
        for peer in peers:
            own = [r["res"] for r in runs if r["peer"] == peer and r["test"] == test]
            good = [r for r in own if succeeded(r)]
            entry = tests.setdefault(test, {}).setdefault(peer, {"runs": len(own), "failed": len(own) - len(good)})
            entry[column] = None if 2 * len(good) <= len(own) or peer == "direct" and column == "cpu_100k" else three([r.get(column) for r in good])
            if peer not in ("ours", *BASELINES): entry.setdefault("ratios", {})[column] = paired(runs, "ours", peer, test, column)
    return tests

def records(path):
    recs = [json.loads(line) for line in open(path)]
    for r in recs:
        if r["rec"] == "meta": builds.require_optimized(r.get("build"), path)
    return recs

def store_headline(paths):
    runs = [records(path) for path in paths]
    commits = {r["commit"] for run in runs for r in run if r["rec"] == "meta"}
    if len(commits) > 1: sys.exit(f"the runs are of different commits: {', '.join(sorted(commits))}")
    result = headline.summarize(runs)
    with open(os.path.join(RESULTS, "headline.json"), "w") as out: out.write(json.dumps(result, indent=1, sort_keys=True) + "\n")
    for warning in headline.warnings(result): print("warning:", warning, file=sys.stderr)

def digest(path, free2=None, subject="ours"):
    recs = records(path)
    runs = [r for r in recs if r["rec"] == "run"]
    mem = [r for r in recs if r["rec"] == "mem"]
    meta = {k: v for k, v in recs[0].items() if k != "rec"}
    peers = list(dict.fromkeys(r["peer"] for r in runs + mem))
    tests = summaries(runs, peers, ROWS)
    size = [r for r in recs if r["rec"] == "size" and succeeded(r["res"])]
    sizes = sorted({r["services"] for r in size})
    rates = {(peer, n): three([r["res"]["rps_core"] for r in size if r["peer"] == peer and r["services"] == n]) for peer in peers for n in sizes}
    kept = {peer: rates[peer, sizes[-1]][0] / rates[peer, sizes[0]][0] for peer in peers if len(sizes) > 1 and rates[peer, sizes[0]] and rates[peer, sizes[-1]]}
    memory = {peer: {" ".join(path): three([dig(r, path) for r in mem if r["peer"] == peer]) for _, path in MEMORY} for peer in peers}
    result = {"name": "bench", "commit": described(recs), "subject": subject, "meta": meta, "peers": peers, "tests": tests, "memory": memory, "kept_with_1000_services": kept}
    rate = lambda recs, peer: harness.med(by_round(recs, peer, "h1_c64", "rps_core").values())
    two = records(free2) if free2 else []
    result["kept_with_two_workers"] = {peer: rate(two, peer) / rate(recs, peer) for peer in peers if rate(two, peer) and rate(recs, peer)}
    os.makedirs(RESULTS, exist_ok=True)
    with open(os.path.join(RESULTS, "bench.json"), "w") as out: out.write(json.dumps(result, indent=1, sort_keys=True) + "\n")

def described(recs):
    """the commit that was measured"""
    return recs[0]["commit"]

def run_of(result):
    meta = result["meta"]
    build = f", {meta['build']} build" if "build" in meta else ""
    return f"Run of {meta['time']} at {result['commit']}{build}, {meta['cpu']}, {meta['cores']} cores"

def features(paths):
    recs = [r for path in paths for r in records(path)]
    counted = [r for r in recs if r["rec"] == "instructions" and r["res"] and "per_req" in r["res"]]
    tests = {}
    for r in counted: tests.setdefault(r["test"], {}).setdefault(r["peer"], []).append(round(r["res"]["per_req"]))
    failed = {f"{r['peer']} ({r['test']})" for r in recs if r["rec"] == "instructions" and r["peer"] not in tests.get(r["test"], {})}
    if failed: sys.exit(f"count these again, with --out {paths[0]}: {', '.join(sorted(failed))}")
    meta = {k: v for k, v in recs[0].items() if k not in ("rec", "versions")}
    meta["released"] = next((r["versions"]["released"] for r in recs if "released" in r.get("versions", {})), None)
    print(*features_table({"commit": described(recs), "meta": meta, "tests": tests}), sep="\n")

def features_table(result):
    rows = []
    for test, subjects in (("h1_c64", FEATURES), ("conn_tcp", STREAMS)):
        counted = result["tests"].get(test, {})
        for adapter, label in subjects:
            if adapter not in counted or "ours" not in counted: continue
            of, plain = harness.med(counted[adapter]), harness.med(counted["ours"])
            rows.append([label.format(released=result["meta"]["released"]), f"{of:,.0f}", "" if adapter == "ours" else f"{of - plain:+,.0f}", "" if adapter == "ours" else f"{(of / plain - 1) * 100:+.1f} %"])
    about = f"{run_of(result)}: user-space instructions in both agents together, per HTTP/1.1 request on 64 connections or per new TCP connection."
    return [about, ""] + lines_of(["Feature", "Instructions", "Added", "Change"], rows)

# adapter, what its service of TCP has
STREAMS = [
    ("ours", "TCP connection (baseline)"),
    ("released", "... with {released}"),
    ("ours-streams", "... with `retry`, `outlier` and `circuit`"),
    ("ours-streams-places", "... with a `circuit` connection limit"),
    ("ours-streams-split", "... with a weighted split"),
    ("ours-streams-limit", "... with a rate limit"),
]

# result: the subject that is compared with and the one that is judged, each with its heading
PAIRS = {
    "telemetry": {"ours": "Default telemetry", "ours-telemetry": "Every request logged, 1 % traced"},
}

def pair(name, path):
    recs = records(path)
    (base, subject), tests = PAIRS[name], {}
    for _, test, column, _ in ROWS:
        ratio = paired(recs, subject, base, test, column)
        each = {peer: three(by_round(recs, peer, test, column).values()) for peer in PAIRS[name]}
        if ratio: tests.setdefault(test, {})[column] = {"ratio": ratio, "rounds": len(by_round(recs, subject, test, column)), **each}
    meta = {k: v for k, v in recs[0].items() if k not in ("rec", "versions", "rounds")}
    result = {"name": name, "commit": described(recs), "meta": meta, "tests": tests}
    print(*pair_table(result), sep="\n")

def pair_table(result):
    heads, meta = PAIRS[result["name"]], result["meta"]
    found = [(label, dig(result["tests"], (test, column))) for label, test, column, _ in ROWS]
    rows = [[label, *(cell(of[peer]) for peer in heads), str(of["rounds"]), show(of["ratio"])] for label, of in found if of]
    how = "with both under load at once (fixed-rate tests: five times as long, interleaved)" if meta.get("together") else "interleaved (fixed-rate tests: five times as long)"
    about = f"{run_of(result)}, rounds of {meta['secs']} s {how}. Median (min-max). The ratio is the median of the per-round ratios, with its 95 % confidence interval."
    return [about, ""] + lines_of(["", *heads.values(), "rounds", "ratio"], rows)

def cell(three_, entry=None):
    bad = (entry or {}).get("failed")
    if not three_: return "failed" if bad else "-"
    spread = f" ({harness.fmt(three_[1])}-{harness.fmt(three_[2])})" if three_[1] != three_[2] else ""
    return harness.fmt(three_[0]) + spread + (f", {bad} of {entry['runs']} rounds failed" if bad else "")

def row(label, values, entries, peers, subject, more, column=None):
    """best: the best of the real peers, by median"""
    real = [(values[p][0], p) for p in peers if p not in BASELINES and p != subject and values.get(p)]
    best = (max if more else min)(real, default=None)
    own = values.get(subject)
    ratio = f"{own[0] / best[0]:.2f}" if own and best and best[0] else "-"
    if own and best and (by_rounds := dig(entries, (best[1], "ratios", column))): ratio = show(by_rounds)
    return [label] + [cell(values.get(p), (entries or {}).get(p)) for p in [subject] + [p for p in peers if p != subject]] + [best[1] if best else "-", ratio]

def bench_table(result):
    meta, peers, subject = result["meta"], result["peers"], result["subject"]
    others = [p for p in peers if p != subject]
    rows = []
    for label, test, column, more in ROWS:
        entries = result["tests"].get(test, {})
        if (test, column) not in NOISY and any(e["runs"] for e in entries.values()):
            rows.append(row(label, {p: entries[p].get(column) for p in peers}, entries, peers, subject, more, column))
    for label, path in MEMORY:
        values = {p: result["memory"].get(p, {}).get(" ".join(path)) for p in peers}
        if any(values.values()): rows.append(row(label, values, None, peers, subject, False))
    for label, key in (("Throughput with 1,000 services, relative to 10", "kept_with_1000_services"), ("Throughput per core with two unpinned workers, relative to one", "kept_with_two_workers")):
        kept = {p: [share] * 3 for p, share in result[key].items()}
        if kept: rows.append(row(label, kept, None, peers, subject, True))
    about = [
        f"Median (min-max) of {meta['rounds']} rounds of {meta['secs']} s, or five times as long at a fixed rate.",
    ]
    number = lambda text: re.search(r"\d+\.\d+\.\d+", text)[0]
    versions = ["Versions: " + ", ".join(f"`{name}` {number(text)}" for name, text in meta["versions"].items() if name not in (subject, *BASELINES)) + "."]
    return about + versions + [""] + lines_of(["", subject] + others + ["best peer", "ratio"], rows)

def headline_table(result):
    return textwrap.wrap(result["method"], 100) + [""] + headline.table(result, is_complete=True)

def processor(model):
    return re.sub(r"\(R\)| Processor", "", model).replace("@", "at")

def machine(result):
    meta = result["meta"]
    return textwrap.wrap(f"The agent's figures are from the `{meta['build']}` build of commit {result['commit']}, on a virtual machine with {meta['cores']} cores of an {processor(meta['cpu'])}, {meta['memory_gib']} GiB of memory, {meta['os']} and Linux {meta['kernel'].split('-')[0]}.", 100)

def control_machine(_):
    runs = [*stored("curves"), *filter(None, map(stored, ("scale", "leaders", "writes")))]
    used = lambda key: " or ".join(dict.fromkeys(str(run[key]) for run in runs))
    return textwrap.wrap(f"The servers' figures are from the `{used('profile')}` build of commit {used('commit')}, on a virtual machine with {used('cores')} cores of an {processor(used('cpu'))} and Linux {used('kernel')}.", 100)

def stored(name):
    found = control.recorded(os.path.join(RESULTS, name))
    for result in found if isinstance(found, list) else [found]:
        builds.require_optimized(result["meta"].get("build") if "meta" in result else result["profile"], f"tests/results/{name}")
        if reasons := dig(result, ("verdict", "reasons")): sys.exit(f"tests/results/{name} has a failed run: {'; '.join(reasons)}")
    return found

def readme_tables(result):
    lowest = lambda entries, key: [harness.fmt(min((entry[key][0] for name, entry in entries.items() if name.startswith(peer) and entry.get(key)), default=None)) for peer in NAMES]
    rows = [["Median latency at 2,000 requests/s, µs", *lowest(result["tests"]["h1_r2000"], "p50")], ["Idle memory of both proxies, MiB", *lowest(result["memory"], "idle_pss")]]
    return headline.table(stored("headline"), is_complete=False) + [""] + lines_of(["", *NAMES.values()], rows)

def generated():
    """the text of each generated file, by path"""
    return {
        PAGE: page(PAGE, [("machine", machine), ("control-machine", control_machine), ("headline", headline_table), ("bench", bench_table), *control.TABLES]),
        README: page(README, [("bench", readme_tables)]),
        CHART: headline.render_chart(stored("headline")),
    }

def page(path, tables):
    """the page as the results have it"""
    text = open(path).read()
    for name, table in tables:
        result = stored("bench" if name.endswith("machine") else name)
        body = "\n".join(table(result)) if result else "No run is recorded yet."
        text, found = re.subn(rf"(<!-- {name}: [^\n]*-->\n).*?(<!-- /{name} -->)", lambda m: m[1] + body + "\n" + m[2], text, flags=re.S)
        if found != 1: sys.exit(f"{path} has {found} places for {name}, expected one")
    return text

def main():
    what = sys.argv[1] if len(sys.argv) > 1 else ""
    if what == "digest" and len(sys.argv) in (3, 4): digest(*sys.argv[2:])
    elif what == "headline" and len(sys.argv) > 3: store_headline(sys.argv[2:])
    elif what == "features" and len(sys.argv) > 2: features(sys.argv[2:])
    elif what in PAIRS and len(sys.argv) == 3: pair(what, sys.argv[2])
    elif what == "write":
        for path, text in generated().items(): open(path, "w").write(text)
    elif what == "check":
        for path, text in generated().items():
            if open(path).read() != text: sys.exit(f"{os.path.relpath(path)} is not what the results say: run tests/bench/tables.py write")
    else: sys.exit(__doc__)

if __name__ == "__main__": main()
