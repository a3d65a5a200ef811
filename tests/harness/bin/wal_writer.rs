//! Writes to a log until it is killed, and prints what the log has acknowledged.
//!
//! Usage: `wal-writer DIR`. Each output line is flushed before the next log operation:
//! - `entry INDEX TERM`: this entry and all earlier ones are durable.
//! - `vote TERM`: the vote is durable.
//! - `truncate INDEX`: entries after this index may be removed from here on.
//! - `purge INDEX`: entries up to this index may be removed from here on.

use std::io::Write;
use std::path::Path;

use mesh_raft::wal::{LogPosition, Wal};
use mesh_tests::wal::{body, options, term_of};

fn main() {
    let dir = std::env::args().nth(1).expect("a directory");
    let wal = Wal::open(Path::new(&dir), options()).expect("open the log");
    let state = wal.state().expect("state");
    let mut term = state.vote.as_ref().map_or(0, |vote| term_of(vote));
    let purged = state.purged.map_or(0, |mark| mark.index);
    let mut next = state.last.map_or(purged, |mark| mark.index) + 1;
    for step in 1..=u64::MAX {
        match step % 11 {
            3 => {
                term += 1;
                wal.save_vote_blocking(body(0, term, 0)).expect("vote");
                print_line(&format!("vote {term}"));
            }
            5 if step % 3 == 0 && next > 4 => {
                let keep = next - 3;
                print_line(&format!("truncate {keep}"));
                wal.truncate_after(Some(keep)).expect("truncate");
                next = keep + 1;
            }
            8 if step % 2 == 0 && next > 60 => {
                let index = next - 50;
                print_line(&format!("purge {index}"));
                wal.purge(LogPosition { index, body: body(index, term, 0) }).expect("purge");
            }
            _ => {
                let many = 1 + step % 5;
                let size = (step * 37 % 900) as usize;
                let entries = (next..next + many).map(|i| (i, body(i, term, size))).collect();
                wal.append_blocking(entries).expect("append");
                for index in next..next + many {
                    print_line(&format!("entry {index} {term}"));
                }
                next += many;
            }
        }
    }
}

fn print_line(line: &str) {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{line}").and_then(|()| out.flush()).expect("standard output");
}
