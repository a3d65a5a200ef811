# The hosts of the test scenarios. The lab assigns their addresses, and the group_vars come from
# ansible/example.
all:
  children:
    meshd:
      hosts:
        ctl-1:
        ctl-2:
        ctl-3:
    agents:
      hosts:
        app-1:
        app-2:
