#!/bin/bash
# The agents that ../build-before made, by the adapter and the unit that they had.
tree=$MB_ROOT/../../target/before
[ "$1" != admin_port ] || exec echo $((MB_PORT + 10))
MESH_BIN=$tree/target/dist MB_ROOT=$tree/tests/bench exec bash "$tree/tests/bench/adapters/ours.sh" "$@"
