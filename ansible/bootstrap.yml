---
# Sets up the first control server, the others one at a time, and then the agents. It is idempotent.
# It installs missing packages but never changes their version; use upgrade.yml for that.
- name: The first control server
  hosts: meshd[0]
  gather_facts: false
  become: true
  roles:
    - role: meshd

- name: The other control servers
  hosts: meshd[1:]
  gather_facts: false
  become: true
  serial: 1
  roles:
    - role: meshd

- name: Hosts
  hosts: agents
  gather_facts: false
  become: true
  roles:
    - role: mesh_agent
