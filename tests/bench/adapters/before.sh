#!/bin/bash
# The agents that ../build-before made, by the adapter and the unit that they had.
tree=$MB_ROOT/../../target/before
MESH_BIN=$tree/target/dist MB_ROOT=$tree/tests/bench exec bash "$tree/tests/bench/adapters/ours.sh" "$@"
