# Additional keys for /etc/mesh/agent.toml.
mesh_agent_settings:
  access_log: failed
