---
galaxy_info:
  author: The mesh's authors
  description: Installs the mesh packages
  license: Apache-2.0
  min_ansible_version: "2.15"
dependencies: []
