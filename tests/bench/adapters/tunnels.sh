#!/bin/bash
# Our agents with a reused tunnel for each TCP connection, if they were built with docs/decisions/0019-tunnels.patch.
TUNNELS=1 exec bash "$MB_ROOT/adapters/ours.sh" "$@"
