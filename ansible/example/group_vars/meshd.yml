# The address that agents and other servers connect to: an IP address, or a name that every host can
# resolve.
mesh_server_host: "{{ ansible_host }}"

# For traffic that no rule allows: enforce denies it, and audit allows and logs it.
# Used only when the mesh is created.
mesh_access: enforce

# Additional keys for /etc/mesh/meshd.toml. These keep seven daily backups on each server.
mesh_server_settings:
  backup:
    folder: /var/lib/meshd-backups
    every: 24h
    keep: 7
