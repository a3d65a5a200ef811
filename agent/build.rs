//! Makes the linker group the functions that every agent runs, so that the code of unused features
//! is never paged in (docs/internals/decisions/0010-data-path-cost.md).
//!
//! This is also the build script of mesh-cli, which builds the agent as an example.

use std::env::var;
use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=../agent/order.ld");
    let get = |name| var(name).unwrap_or_default();
    // The linker script is written for lld, which is rustc's default linker on this target.
    let is_lld = get("TARGET") == "x86_64-unknown-linux-gnu"
        && get("RUSTC_LINKER").is_empty()
        && !get("CARGO_ENCODED_RUSTFLAGS").contains("link")
        && has_lld(&get("RUSTC"));
    if is_lld && get("PROFILE") == "release" {
        let targets = if get("CARGO_PKG_NAME") == "mesh-agent" { "bins" } else { "examples" };
        let script = format!("{}/../agent/order.ld", get("CARGO_MANIFEST_DIR"));
        println!("cargo::rustc-link-arg-{targets}=-T{script}");
    }
}

/// Returns whether `rustc` ships with lld. A distribution's build may not.
fn has_lld(rustc: &str) -> bool {
    let Ok(output) = Command::new(rustc).args(["--print", "target-libdir"]).output() else {
        return false;
    };
    Path::new(String::from_utf8_lossy(&output.stdout).trim()).join("../bin/gcc-ld/ld.lld").exists()
}
