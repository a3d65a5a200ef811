"""What happens to a fleet, in the order in which it does. Each scene leaves the mesh well."""

from scenes.adoption import caller_rebooted, first_server_down, fleet_adopted, fleet_joined, fleet_removed, running_fleet
from scenes.cluster_ips import cluster_ips
from scenes.container_features import bridge_recipe, container_failures, container_features
from scenes.container_platforms import compose, container_churn
from scenes.containers import docker, podman
from scenes.elastic import host_group, pools
from scenes.ending import back_in, by_rpm, lintian, purge
from scenes.failing import (
    cut_off, frozen, full_disk, long_off, one_way, unplugged, without_servers, wrong_clock,
)
from scenes.healing import healed, real_addresses, rules_at_boot
from scenes.making import (
    adopted, again, bootstrap, calls, deb_packages, next_packages, no_other_mesh, not_adopted, packages,
    playbooks, proposed, repackaged, rpm_packages, set_up, told_apart,
)
from scenes.newcomer import newcomer
from scenes.orchestrators import kubernetes, nomad
from scenes.readings import host_readings
from scenes.released import rebooted, released, released_rules, upgraded
from scenes.running import hang, looked_at, operate, reload, restart, rolling, upgrade
from scenes.single_host import single_host
from scenes.small_adoption import boot_observed, two_hosts_adopted
from scenes.sparing import intercepted, intercepting, locked_out
from scenes.transparent import first_and_last
from scenes.typed import typed
from scenes.web_server import port_80
from scenes.workload_identity import workload_identity

CONTAINERS = [
    podman, kubernetes, cluster_ips, nomad, compose, container_churn, container_features, container_failures,
    bridge_recipe, workload_identity,
]
SCENES = [
    packages, repackaged, typed, newcomer, single_host, host_readings, first_and_last, docker, *CONTAINERS, playbooks, bootstrap, adopted, not_adopted, calls, port_80, told_apart, proposed, intercepted, healed, real_addresses, locked_out, again, no_other_mesh,
    upgrade, restart, hang, reload, rolling, looked_at, operate,
    rules_at_boot, without_servers, back_in, cut_off, one_way, frozen, unplugged, full_disk, wrong_clock, long_off,
    pools, host_group,
    purge, by_rpm, lintian,
]
# Scenes that --short leaves out.
LONG = [repackaged, typed, playbooks, *CONTAINERS, *SCENES[SCENES.index(again) :]]
# The scenes of --released.
RELEASED = [released, adopted, calls, released_rules, upgrade, upgraded, healed, real_addresses, reload, rolling, rebooted, rules_at_boot]
ADOPTION = [running_fleet, fleet_joined, first_server_down, fleet_adopted, caller_rebooted, fleet_removed]
# Scenes on hosts of their own, which go on beside the others.
BESIDE = [typed, newcomer, single_host, host_readings, first_and_last, docker, *CONTAINERS]
PACKAGES = [packages, repackaged, deb_packages, next_packages, rpm_packages]
# Scenes that do not use the five hosts, which therefore need no repair after a failure.
WITHOUT_FLEET = [*PACKAGES, playbooks, *BESIDE, two_hosts_adopted, boot_observed, pools, host_group, lintian]
# Scenes without which no other has anything to go by.
GROUND = [*PACKAGES, released, bootstrap, set_up, adopted, calls, intercepting, *ADOPTION]

# The shortest way from the packages to five hosts whose calls are under way.
FLEET = [set_up, adopted, calls, intercepting]
# Each group starts from nothing, and can run beside any other. Its name is part of its LAB_ID.
GROUPS = {
    "packages": [packages, repackaged, playbooks, lintian],
    "guides": [deb_packages, typed],
    "upgrade": [deb_packages, next_packages, *FLEET, upgrade, reload],
    "restarts": [deb_packages, *FLEET, restart, hang, rolling, looked_at],
    "playbooks": [deb_packages, *FLEET, again, no_other_mesh, operate, back_in],
    "faults": [deb_packages, *FLEET, cut_off, one_way, frozen, unplugged, full_disk, wrong_clock, long_off],
    "removal": [deb_packages, rpm_packages, *FLEET, rules_at_boot, without_servers, purge, by_rpm],
    "adoption": [deb_packages, two_hosts_adopted, boot_observed, *ADOPTION],
    "pools": [pools],
    "host-group": [host_group],
    **{scene.__name__.replace("_", "-"): [deb_packages, scene] for scene in CONTAINERS},
    "released": RELEASED,
}
UNGROUPED = [scene.__name__ for scene in LONG if not any(scene in group for group in GROUPS.values())]
assert not UNGROUPED, f"add these scenes to a group: {UNGROUPED}"
