//! End-user authentication.
