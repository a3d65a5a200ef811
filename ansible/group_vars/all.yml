---
# The host's name in the mesh: `mesh_name`, or its inventory name without the domain.
mesh_own_name: "{{ mesh_name | default(inventory_hostname_short | lower) }}"
