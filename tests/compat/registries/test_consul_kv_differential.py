"""Sends seeded sequences of KV and session requests to Consul and to an agent."""

import base64
import json
import random
import re

import pytest

from harness.consul import Consul
from harness.consul_api import ConsulApi, Watcher, add_api_host, client_instance, wait_for_kv
from harness.forms import by_form

KEYS = ["a", "ab", "a/", "a/b", "a/b/c", "b/%C3%A9%20x"]
PREFIXES = ["", "a", "a/", "b/", "none/"]
VALUES = [b"", b"1", b"2", b"\xff\x00\n"]
VERBS = "set cas lock unlock get get-tree check-index check-session check-not-exists delete"
VERBS += " delete-tree delete-cas"
READS = [
    *KEYS,
    *(f"{prefix}?{query}" for prefix in PREFIXES for query in ("recurse", "keys&separator=/")),
]
UNKNOWN_SESSION = "00000000-0000-0000-0000-000000000001"
STEPS = 120


@pytest.fixture(scope="module")
def both(cluster, processes):
    real = ConsulApi(Consul(processes, node_name="n1").port)
    cluster.apply("kv", '[[consul.kv]]\nprefix = ""\nwrite = ["web"]')
    ours = add_api_host(cluster, "n1", client_instance("web"))
    wait_for_kv(cluster, ours, "a")
    return real, ours


class Client:
    """Makes the same choices for each seed, with its own server's indexes and session IDs."""

    def __init__(self, api, seed):
        self.api, self.rng, self.root = api, random.Random(seed), f"s{seed}/"
        self.sessions = [UNKNOWN_SESSION]
        self.watchers = [Watcher(api, f"kv/{self.root}{path}") for path in READS]

    def step(self):
        kinds = [self.put] * 5 + [self.delete, self.txn, self.txn, self.create, self.end]
        return self.describe(self.rng.choice(kinds)())

    def key(self):
        return self.root + self.rng.choice(KEYS)

    def index(self, key):
        reply = self.api.get(f"kv/{key}")
        current = reply.consul_index if reply.status == 200 else 1
        return self.rng.choice([0, current, current, current + 10**9])

    def session(self):
        return self.rng.choice(self.sessions[-3:])

    def put(self):
        key = self.key()
        flags = self.rng.choice(["", "", "flags=7", f"flags={2**64 - 1}"])
        modes = [f"cas={self.index(key)}", f"acquire={self.session()}", f"release={self.session()}"]
        mode = self.rng.choice(["", *modes, modes[1]])
        return self.api.put(f"kv/{key}?{mode}&{flags}", self.rng.choice(VALUES))

    def delete(self):
        key = self.key()
        mode = self.rng.choice(["", "recurse", f"cas={self.index(key)}"])
        return self.api.delete(f"kv/{key}?{mode}")

    def txn(self):
        def op(key):
            value = base64.b64encode(self.rng.choice(VALUES)).decode()
            verb = self.rng.choice(VERBS.split())
            fields = {"Value": value, "Index": self.index(key), "Session": self.session()}
            return {"KV": {"Verb": verb, "Key": key, **fields}}

        keys = self.rng.sample(KEYS[:-1], self.rng.randint(1, 3))
        return self.api.put("txn", [op(self.root + key) for key in keys])

    def create(self):
        # Consul does not notice the end of a delay at the same moment, so none ends.
        body = {"Behavior": self.rng.choice(["release", "delete"]), "LockDelay": "0s"}
        reply = self.api.put("session/create", body | self.rng.choice([{}, {"TTL": "1h"}]))
        self.sessions.append(reply.json["ID"])
        return self.api.get(f"session/info/{self.sessions[-1]}")

    def end(self):
        return self.api.put(f"session/{self.rng.choice(['destroy', 'renew'])}/{self.session()}")

    def describe(self, reply):
        text = re.sub(r'("(?:Create|Modify)Index":) ?\d+', r"\1 0", reply.text)
        text = re.sub(r"index \d+ != \d+", "index", text)
        for number, session in enumerate(self.sessions):
            text = text.replace(session, f"session-{number}")
        body = json.loads(text) if reply.status in (200, 409) else text.strip()
        if isinstance(body, dict):
            # Consul repeats its response headers in the result of a transaction that only reads.
            body = body["Results"], body["Errors"]
        return reply.status, body

    def read_all(self):
        return [self.api.get(f"kv/{self.root}{path}") for path in READS]


@pytest.mark.parametrize(
    ("seed", "steps"),
    [
        (0, STEPS // 3),
        *(pytest.param(n, STEPS, marks=pytest.mark.slow) for n in range(1, by_form(2, 5))),
    ],
)
def test_responses_and_wake_ups_match(both, processes, seed, steps):
    real, ours = (Client(api, seed) for api in both)
    before = real.read_all(), ours.read_all()
    for step in range(steps):
        expected = real.step()
        assert ours.step() == expected, step
        after = real.read_all(), ours.read_all()
        for path, real_old, old, real_new, new in zip(READS, *before, *after, strict=True):
            assert ours.describe(new) == real.describe(real_new), (step, path)
            has_moved = new.consul_index > old.consul_index
            real_has_moved = real_new.consul_index > real_old.consul_index
            # Consul also wakes for other keys if nothing is found, and misses some deleted trees.
            must_move = new[:2] != old[:2] or (real_has_moved and new.status == 200)
            assert must_move <= has_moved <= (must_move or real_has_moved), (step, path)
        for watcher in ours.watchers:
            processes.wait_until(f"the query for {watcher.path} wakes", watcher.is_current)
        before = after
    for watcher in ours.watchers:
        indexes = [reply.consul_index for reply in watcher.replies]
        assert indexes == sorted(set(indexes)), f"{watcher.path} woke without a change"


@pytest.mark.parametrize(
    ("method", "path", "body", "start"),
    [
        ("get", "kv/", None, "Missing key name"),
        ("put", "kv/", "", "Missing key name"),
        ("put", f"kv/a?cas=1&acquire={UNKNOWN_SESSION}", "", "Conflicting flags"),
        ("put", f"kv/a?acquire={UNKNOWN_SESSION}", "", "invalid session"),
        ("put", "kv/a", "x" * (512 * 1024 + 1), ""),
        ("put", "session/create", {"TTL": "5s"}, "Invalid Session TTL"),
        ("put", "session/create", {"Behavior": "keep"}, "Invalid Behavior"),
        ("put", "session/create", {"Checks": ["none"]}, "Missing check"),
        (
            "put",
            "txn",
            [{"KV": {"Verb": "get", "Key": "a"}}] * 129,
            "Transaction contains too many",
        ),
        ("get", "kv//a", None, ""),
    ],
    ids=lambda value: str(value)[:24],
)
def test_malformed_request_gets_the_same_error(both, method, path, body, start):
    real, ours = (api.get(path) if method == "get" else api.put(path, body) for api in both)
    assert ours.status == real.status >= 300
    assert real.text.startswith(start)
    assert ours.text.startswith(start)
