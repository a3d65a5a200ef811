//! Fuzzes the agent's DNS server, which any local process can reach. Every query must get a
//! response that fits the size limit and that the reference parser accepts.
#![no_main]

use libfuzzer_sys::fuzz_target;
use mesh_agent::fuzzing::Fuzzing;
use mesh_fuzz::dns;

// The first byte selects the transport and the zone.
fuzz_target!(|data: &[u8]| {
    let Some((how, bytes)) = data.split_first() else { return };
    let (is_tcp, is_consul) = (how & 1 != 0, how & 2 != 0);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let answer = runtime.expect("a runtime").block_on(Fuzzing::dns(bytes, is_tcp, is_consul));
    let is_query = bytes.len() >= 12 && bytes[2] & 0x80 == 0;
    assert_eq!(answer.is_some(), is_query);
    let Some(answer) = answer else { return };
    assert!(answer.len() <= if is_tcp { 65_535 } else { 8_192 });
    let message = dns::read(&answer);
    assert_eq!(message.id.to_be_bytes(), bytes[..2]);
    // A malformed or unsupported query must not be amplified.
    assert!(![1, 4].contains(&message.code()) || answer.len() <= bytes.len());
});
