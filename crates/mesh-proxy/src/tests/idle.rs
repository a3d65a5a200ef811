//! What a connection holds while it rests.

use crate::outbound;

fn size<A, B, C, D, E, F>(_serve: impl Fn(A, B, C, D, E) -> F) -> usize {
    size_of::<F>()
}

#[test]
fn b_limits_a_resting_connection_is_small() {
    // beside it there is what the kernel and the runtime hold: no buffer, and no place for a call
    let size = size(outbound::serve_http);
    println!("measured: {size} bytes");
    assert!(size <= 1_200, "a local connection at rest takes {size} bytes");
}
