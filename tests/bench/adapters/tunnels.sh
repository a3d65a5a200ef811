#!/bin/bash
# Our agents with a reused tunnel for each TCP connection, if they were built with tests/bench/tunnels.patch.
TUNNELS=1 exec bash "$MB_ROOT/adapters/ours.sh" "$@"
