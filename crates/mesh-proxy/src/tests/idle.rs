//! The memory that an idle connection holds.

use crate::outbound;

fn size<A, B, C, D, E, F>(_serve: impl Fn(A, B, C, D, E) -> F) -> usize {
    size_of::<F>()
}

#[test]
fn idle_connection_state_stays_small() {
    // This is in addition to what the kernel and the runtime hold. It must include no buffer and no
    // per-request state.
    let size = size(outbound::serve_http::<tokio::net::TcpStream>);
    println!("measured: {size} bytes");
    assert!(size <= 1_200, "an idle local connection takes {size} bytes");
}
