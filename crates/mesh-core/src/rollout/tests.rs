//! Tests of gates, and seeded simulations of whole rollouts.
