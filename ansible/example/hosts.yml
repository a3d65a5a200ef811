# Example inventory. Run `cp -r example inventory`, and replace these hosts with yours.
all:
  children:
    # One, three or five control servers. The first creates the mesh and holds the admin token, so keep it first.
    meshd:
      hosts:
        ctl-1:
          ansible_host: 10.0.0.1
        ctl-2:
          ansible_host: 10.0.0.2
        ctl-3:
          ansible_host: 10.0.0.3
    # Hosts that run services. A control server may be in both groups.
    agents:
      hosts:
        web-1:
          ansible_host: 10.0.0.11
        orders-1:
          ansible_host: 10.0.0.12
