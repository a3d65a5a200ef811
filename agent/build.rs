//! Has the linker put side by side the functions that every agent runs, so that those of features which a
//! host does not use stay on disk (docs/decisions/0022-memory-at-rest.md).

use std::env::var;
use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=order.ld");
    let get = |name| var(name).unwrap_or_default();
    // the script is one for lld, which rustc links by on this target unless it is told otherwise
    let is_lld = get("TARGET") == "x86_64-unknown-linux-gnu"
        && get("RUSTC_LINKER").is_empty()
        && !get("CARGO_ENCODED_RUSTFLAGS").contains("link")
        && has_lld(&get("RUSTC"));
    if is_lld && get("PROFILE") == "release" {
        println!("cargo::rustc-link-arg-bins=-T{}/order.ld", get("CARGO_MANIFEST_DIR"));
    }
}

/// A distribution's rustc may come without it.
fn has_lld(rustc: &str) -> bool {
    let Ok(said) = Command::new(rustc).args(["--print", "target-libdir"]).output() else {
        return false;
    };
    Path::new(String::from_utf8_lossy(&said.stdout).trim()).join("../bin/gcc-ld/ld.lld").exists()
}
