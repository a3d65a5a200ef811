"""A peering that must not come about gets a clear error, and changes neither mesh."""

import os
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.sites import link, partition, peer, site


@pytest.fixture
def west(binaries):
    with site("west", binaries) as running:
        yield running


@pytest.fixture
def east(binaries, west):
    with site("east", binaries) as running:
        link(west, running)
        yield running


@contextmanager
def clone_of(original, *neighbors):
    """Runs a mesh from a backup of `original`, in a network that reaches `neighbors`."""
    with site("clone", original.binaries, servers=0) as clone:
        clone.recover(original.back_up())
        for neighbor in neighbors:
            link(clone, neighbor)
        yield clone


def describe(mesh):
    peers = [(name, one["at"], one["addresses"]) for name, one in mesh.peers().items()]
    return peers, mesh.mesh("audit", "list").stdout.count("_peer")


def refusal(joining, inviting, token, name="east"):
    """Returns the error of a join, which must leave both meshes as they were."""
    before = describe(joining), describe(inviting)
    done = joining.mesh("peer", "join", name, "--file", token, check=False)
    assert done.returncode != 0
    assert (describe(joining), describe(inviting)) == before
    assert "mesh token create" not in done.stderr
    return " ".join(done.stderr.split())


def test_wrong_tokens(west, east):
    replaced = east.processes.write("replaced", east.invite("west").read_text())
    token = east.invite("west")
    text = token.read_text().strip()
    _, secret, pin, *_ = text.split(":")

    def refused(wrong):
        return refusal(west, east, west.processes.write("wrong", wrong))

    assert "a newer one has replaced it" in refusal(west, east, replaced)
    assert "the token is unknown there" in refused(text.replace(secret, "0" * len(secret)))
    assert "cannot peer with east" in refused(text.replace(pin, "0" * len(pin)))
    assert "not a complete token for a peer" in refused(text[:60])
    assert "not a complete token for a peer" in refusal(west, east, east.home / "admin.token")
    assert "is this mesh's own datacenter" in refusal(west, east, token, name="dc1")
    assert "they are one mesh" in refusal(east, east, token)

    west.mesh("peer", "join", "east", "--file", token)
    assert [west.peers()["east"]["state"], east.peers()["west"]["state"]] == ["active"] * 2


def test_used_token(binaries, west, east):
    token = east.invite("west")
    west.mesh("peer", "join", "east", "--file", token)
    assert "already belongs to the peer east" in refusal(west, east, token)
    with site("north", binaries) as north:
        link(north, east)
        error = refusal(north, east, token)
    assert "the token was used" in error
    assert "`mesh peer token" in error


def test_expired_token(west, east):
    token = east.invite("west", "--ttl", "1s")
    east.processes.wait_until("the token has expired", lambda: not east.peers())
    error = refusal(west, east, token)
    assert "the token expired" in error
    assert "`mesh peer token" in error


@pytest.mark.slow
def test_withdrawn_token(west, east):
    token = east.invite("west")
    east.mesh("peer", "remove", "west")
    assert "the token is unknown there" in refusal(west, east, token)


@pytest.mark.slow
def test_token_outlives_a_join_that_cannot_connect(west, east):
    token = east.invite("west")
    with partition(west, east):
        assert east.address in refusal(west, east, token)
    west.mesh("peer", "join", "east", "--file", token)


def test_stored_rules_that_name_the_peer_need_confirmation(west, east):
    west.allow("billing", ["web", "*@east"])
    east.allow("orders", ["web@west", "web@north"])
    unconfirmed = east.mesh("peer", "token", "west", check=False)
    assert (unconfirmed.returncode, unconfirmed.stdout, east.peers()) == (2, "", {})
    assert "allow.orders" in unconfirmed.stderr
    assert "web@west" in unconfirmed.stderr
    assert "web@north" not in unconfirmed.stderr

    token = east.invite("west", "--yes")
    error = refusal(west, east, token)
    assert all(text in error for text in ("allow.billing", "*@east", "--yes"))
    west.mesh("peer", "join", "east", "--file", token, "--yes")
    assert east.peers()["west"]["state"] == "active"


def test_clone_cannot_peer_with_its_original(west):
    with clone_of(west, west) as clone:
        assert "one is a clone of the other" in refusal(clone, west, west.invite("copy"))


def test_clone_cannot_peer_beside_its_original(west, east):
    with clone_of(west, east) as clone:
        peer(west, east)
        error = refusal(clone, east, east.invite("copy"))
        assert "already belongs to the peer west" in error
        assert "clone" in error


@pytest.mark.slow
def test_clone_cannot_take_over_a_peering(west, east):
    peer(west, east)
    west.apply("orders", 'peer.east.export = ["orders"]\nservice.orders.protocol = "http"')
    east.processes.wait_until("the export is known", lambda: east.peers()["west"]["offers"])
    before = describe(east)
    with clone_of(west, east) as clone:
        clone.wait_for_status("so this mesh is a clone")
        assert describe(east) == before
    assert [west.peers()["east"]["state"], east.peers()["west"]["state"]] == ["active"] * 2


def test_drill_of_the_manual(west, east):
    peer(west, east)
    manual = Path(__file__).parents[3] / "docs/how-to/backup-and-restore.md"
    script = manual.read_text().partition("## Run a recovery drill")[2].split("```")[1]
    west.apply("drilled", 'service.orders.protocol = "http"')
    before, path = describe(east), f"PATH={west.binaries}:{os.environ['PATH']}"
    command = ("env", "-i", path, "sh", "-c", script.removeprefix("sh"))
    assert "drilled.toml" in west.processes.run(*command, cwd=west.back_up()).stdout
    assert describe(east) == before and not west.problems()


@pytest.mark.slow
def test_peer_follows_a_rebuilt_mesh_only_with_consent(west, east):
    peer(west, east)
    before = describe(east)[0][0][2]
    with clone_of(west) as moved:
        west.processes.kill("meshd")
        link(moved, east)
        moved.apply("orders", 'peer.east.export = ["orders"]\nservice.orders.protocol = "http"')
        status = " ".join(moved.wait_for_status("unless this is a copy", 120).split())
        assert east.peers()["west"]["addresses"] == before
        east.mesh(*status.partition("unless this is a copy, run `mesh")[2].split("`")[0].split())
        east.processes.wait_until(
            "the export is known", lambda: east.peers()["west"]["offers"] == ["orders"], 120
        )
        assert east.peers()["west"]["addresses"] == [moved.processes.env["MESH_ADDR"]]
        east.wait_for_peer(west)
        moved.wait_for_peer(east)
