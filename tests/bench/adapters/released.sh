#!/bin/bash
# The subject `ours` with the binaries of the released commit, from the directory MESH_OLD_BIN.
MESH_BIN=${MESH_OLD_BIN:?set it to the directory of the released binaries} \
    exec bash "$MB_ROOT/adapters/ours.sh" "$@"
