//! Stand-in types for the OpenAPI components that have no Rust type of their own.
//!
//! Component names are part of the HTTP API, because generated clients name their types after
//! them. Every type that derives `JsonSchema` therefore pins its name with `schemars(rename)`, or
//! is `inline`.
#![expect(dead_code, reason = "these types only describe schemas and are never constructed")]

use schemars::JsonSchema;

/// An HTTP header, as its name and its value.
#[derive(JsonSchema)]
#[schemars(rename = "Header")]
pub(crate) struct HeaderPair([String; 2]);

/// A policy file, as its name and its content.
#[derive(JsonSchema)]
#[schemars(rename = "PolicyFile")]
pub(crate) struct PolicyFilePair([String; 2]);

/// The settings of the policy table with the same name, with defaults filled in.
#[derive(JsonSchema)]
#[schemars(rename = "Keys", extend("additionalProperties" = true))]
pub(crate) struct PolicyKeys {}

/// An object in the agent's internal format, which may change between releases.
#[derive(JsonSchema)]
#[schemars(inline, extend("additionalProperties" = true))]
pub(crate) struct OpaqueObject {}
