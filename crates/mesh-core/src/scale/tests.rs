//! Seeded simulations of a leader and its agents.
