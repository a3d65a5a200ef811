# packaging/build defines the macros staged, mesh_version, mesh_release and mesh_packager.
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1
%global _buildhost localhost

Name:     mesh
Version:  %{mesh_version}
Release:  %{mesh_release}
Summary:  Command-line tool of a service mesh for hosts with systemd
License:  Apache-2.0
Packager: %{mesh_packager}
Requires: systemd >= 249
Requires(post): systemd

%description
One proxy per host carries the traffic of all its services over mutual TLS
and enforces authorization policy.

This package contains the mesh command, which sets up hosts, applies policy
and shows the status of the mesh. It also creates the users and directories
that both daemons need.

%package -n meshd
Summary:  Control server of a service mesh for hosts with systemd
Requires: mesh >= %{mesh_version}

%description -n meshd
One, three or five control servers store the service catalog, policy and
certificate authority of a mesh, and distribute configuration to each host.

Before starting it, set up the host with "mesh server init" or
"mesh server join".

%package -n mesh-agent
Summary:  Agent and proxy of a service mesh for hosts with systemd
Requires: mesh >= %{mesh_version}
Requires: iproute
Requires: nftables
Requires: util-linux
Recommends: ca-certificates
Recommends: iputils

%description -n mesh-agent
The agent registers the services of its host, checks their health, holds
their certificates and proxies their traffic over mutual TLS.

Before starting it, set up the host with "mesh join".

%install
for name in mesh meshd mesh-agent; do
    cp -a %{staged}/$name/. %{buildroot}/
    (cd %{staged}/$name && find . -type f | sed 's|^\.||; s|^/usr/share/doc/|%doc &|' | sort) >$name.files
done

%files -f mesh.files
%defattr(-,root,root)
%files -n meshd -f meshd.files
%defattr(-,root,root)
%dir /usr/share/meshd
%dir /usr/lib/mesh
%files -n mesh-agent -f mesh-agent.files
%defattr(-,root,root)
%dir /usr/share/mesh-agent
%dir /usr/lib/mesh

%post
systemd-sysusers mesh.conf
systemd-tmpfiles --create mesh.conf

# $1 is 1 on install and 2 on upgrade. In preun and postun it is 0 on removal.

%post -n meshd
# The package does not own the configuration file, so that the file survives removal.
[ -e /etc/mesh/meshd.toml ] || install -D -m 644 /usr/share/meshd/meshd.toml /etc/mesh/meshd.toml
if [ "$1" -gt 1 ] && [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    systemctl try-restart meshd.service || echo "meshd does not run: see journalctl -u meshd" >&2
fi

%preun -n meshd
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    systemctl --no-reload disable --now meshd.service || :
fi

%post -n mesh-agent
[ -e /etc/mesh/agent.toml ] || install -D -m 644 /usr/share/mesh-agent/agent.toml /etc/mesh/agent.toml
# The rules load before /var may be mounted.
if [ -f /var/lib/mesh-net/rules.nft ]; then cp /var/lib/mesh-net/rules.nft /etc/mesh/mesh-net.generated.nft; fi
# Only on a new install, because the rule turns on connection tracking. It starts with the agent.
if [ "$1" = 1 ]; then systemctl --quiet --no-reload enable mesh-virtual-ips.service || :; fi
if [ "$1" -gt 1 ] && [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    systemctl try-reload-or-restart mesh-agent.service ||
        echo "mesh-agent was not replaced: see journalctl -u mesh-agent" >&2
    systemctl try-restart mesh-containers.service || :
    if systemctl -q is-active mesh-agent.service; then systemctl start mesh-units.socket mesh-firewall.socket mesh-redirects.service || :; fi
    if systemctl -q is-active mesh-net.service mesh-names.service mesh-virtual-ips.service; then systemctl start mesh-net-watch.service || :; fi
    if systemctl -q is-active mesh-net.service; then systemctl start mesh-names.service || :; systemctl reload mesh-net.service || :; fi
fi

%preun -n mesh-agent
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    for platform in docker podman kubernetes nomad; do
        if [ -e /etc/mesh/containers.d/$platform.toml ]; then mesh agent containers uninstall $platform --force || :; fi
    done
    systemctl --no-reload disable --now mesh-group.service || :
    systemctl --no-reload disable --now mesh-net.service mesh-names.service mesh-virtual-ips.service || :
    systemctl --no-reload disable --now mesh-agent.service || :
    systemctl stop mesh-units.socket mesh-firewall.socket mesh-redirects.service || :
    /usr/lib/mesh/remove-rules || :
fi

%postun -n mesh-agent
# Remove the saved nftables rules with the agent, so that a reinstall starts without them.
if [ "$1" = 0 ]; then
    rm -f /var/lib/mesh-net/rules.nft /etc/mesh/mesh-net.generated.nft /etc/systemd/system/*.d/50-mesh-intercept.conf
    if [ -d /run/systemd/system ]; then systemctl daemon-reload || :; fi
fi
