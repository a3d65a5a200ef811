# The services that the node may host. The playbooks overwrite changes made with `mesh node policy`.
mesh_node_services: [web]

# Files for /etc/mesh/services.d, by name. See docs/reference/service-files.md.
mesh_host_files:
  web.toml: |
    [instance.web]
    service   = "web"
    port      = 8080
    unit      = "web.service"
    upstreams = [{ service = "orders", listen = "127.0.0.1:9001" }]
