"""The tables of the control plane, from results of mesh-long; tables.py puts them into the page."""
import glob, json, os

# label, path in the figures of scale.json
SCALE = [
    ("Time until all agents are enrolled, registered and in sync, ms", ("join", "all_synced_ms")),
    ("... CPU of all servers, ms per agent", ("join", "servers_cpu_ms_per_agent")),
    ("Idle: network bytes per agent per second", ("idle", "bytes_per_agent_s")),
    ("Policy change for all services: commit to the last acknowledgement, ms", ("policy_of_all_services", "commit_to_last_ack")),
    ("Policy change for one service: commit to its last acknowledgement, ms", ("policy_of_one_service", "commit_to_last_ack")),
    ("Health change to each subscriber's acknowledgement, ms", ("endpoint_change_to_ack",)),
    ("200 instances flap ten times a second: log entries per second", ("flap", "entries_per_s")),
    ("Stalled agent: disconnected after, ms", ("slow_reader", "given_up_ms")),
    ("Stalled agent: a change reaches all others after, ms", ("slow_reader", "change_to_all_others")),
    ("All streams lost at once: all in sync after, ms", ("all_streams_lost", "all_back_ms")),
    ("All streams lost at once: elections", ("all_streams_lost", "elections")),
    ("Leader killed: writes resume after, ms", ("leader_killed", "written_again_ms")),
    ("Leader killed: every agent has that write after, ms", ("leader_killed", "all_in_sync_ms")),
    ("All servers restarted: every agent has a new write after, ms", ("all_servers_killed", "all_in_sync_ms")),
]

def recorded(stem):
    """the result in STEM.json, or else a list of those in the folder STEM, which may be missing too"""
    if os.path.exists(stem + ".json"): return json.load(open(stem + ".json"))
    return [json.load(open(path)) for path in sorted(glob.glob(os.path.join(glob.escape(stem), "*.json")))]

def dig(record, path):
    for key in path: record = (record or {}).get(key)
    return record

def lines_of(head, rows):
    return ["| " + " | ".join(head) + " |", "|" + "---|" * len(head)] + ["| " + " | ".join(r) + " |" for r in rows]

def show(value, keys=("p50_ms", "p99_ms", "max_ms")):
    if isinstance(value, dict): return " / ".join(show(value[key]) for key in keys)
    return "-" if value is None else f"{value:,}"

def instances(parameters):
    return parameters.get("instances", parameters["agents"])

PER_1000 = ["Servers' memory per 1,000 agents, MiB", "Servers' idle CPU per 1,000 agents, % of a core"]

def per_1000(figures):
    kib, us = dig(figures, ("join", "servers_rss_kib_per_agent")), dig(figures, ("idle", "servers_cpu_us_per_agent_s"))
    return [show(kib and round(kib * 1000 / 1024)), show(us and round(us / 10, 1))]

def scale_table(result):
    figures, parameters = result["figures"], result["parameters"]
    rows = [[label, show(dig(figures, path))] for label, path in SCALE if dig(figures, path) is not None]
    about = f"{parameters['agents']:,} agents, {parameters['services']} services, {instances(parameters):,} instances, {parameters['upstreams']} upstreams for each agent, {parameters['servers']} servers, {parameters['rounds']} changes of each kind."
    table = [about, ""] + lines_of(["", "Value, or p50 / p99 / max"], rows)
    rates = [[show(of[key]) for key in ("asked_per_s", "made_per_s", "change_to_applied", "servers_cores")] for of in figures.get("rates", [])]
    if rates: table += [""] + lines_of(["Endpoint changes/s, target", "Achieved", "Propagation, p50 / p99 / max, ms", "Servers' CPU, cores"], rates)
    return table

def curves_table(results):
    size = lambda result: [dig(result, ("parameters", key)) or 0 for key in ("agents", "services", "instances")]
    change = lambda result: show(dig(result, ("figures", "endpoint_change_to_ack")), ("p50_ms", "p99_ms"))
    rows = [[*map(show, size(r)), change(r), *per_1000(r["figures"])] for r in sorted(results, key=size)]
    return ["One run per row.", ""] + lines_of(["Agents", "Services", "Instances", "Endpoint change, p50 / p99, ms", *PER_1000], rows)

def leaders_table(result):
    again = dig(result, ("figures", "written_again"))
    return lines_of(["Leaders killed", "Time until the next write succeeds, p50 / p99 / max, ms"], [[show(dig(again, ("count",))), show(again)]])

def writes_table(result):
    rows = []
    for clients in result["parameters"]["clients"]:
        of = result["figures"][f"clients_{clients}"]
        both = lambda what: f"{of[what]['ours']:,.{0 if what == 'writes_per_s' else 1}f} / {of[what]['etcd']:,.{0 if what == 'writes_per_s' else 1}f}"
        ratio = lambda what: [f"{of[what]['ratio']:.2f}", "{:.2f}-{:.2f}".format(*of[what]["etcd_to_itself"])]
        rows.append([str(clients), both("writes_per_s"), *ratio("writes_per_s"), both("p50_ms"), both("p99_ms"), *ratio("p99_ms")])
    parameters = result["parameters"]
    least = f" and {parameters['writes']:,} writes or more" if parameters.get("writes") else ""
    about = f"{parameters['servers']} servers of each, values of {parameters['value_bytes']} bytes, medians of {parameters['rounds']} rounds of {parameters['seconds']} s{least}, interleaved, {parameters['etcd'].replace('Version: ', '')}."
    return [about, ""] + lines_of(["clients", "writes/s, ours / etcd", "ratio", "etcd vs. etcd", "p50, ms", "p99, ms", "ratio", "etcd vs. etcd"], rows)

TABLES = [("scale", scale_table), ("curves", curves_table), ("leaders", leaders_table), ("writes", writes_table)]
