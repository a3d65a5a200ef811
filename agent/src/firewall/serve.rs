//! The firewall helper's privileged side.
//!
//! The caller is not trusted. None of its text reaches `nft`: a request is decoded into addresses
//! and ports, and the kernel says which user the rules are for.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::mpsc::sync_channel;

use mesh_core::intercept::{HOLD_QUEUES, HelperEvent, HelperRequest, MemberRules, stamp_script};
use mesh_proxy::attest::hold_back_fins;
use mesh_sys::fd_pass::recv_fds;
use mesh_sys::sync::Unpoisoned;

use super::conntrack::forget_translations;
use super::holds::{Holds, restore_after_deletions};
use super::host_rules::conflicts;
use super::programs::{ProgramError, run};
use super::queue::HandshakeQueue;
use super::redirects::RedirectState;
use super::{adoption, boot};

/// Room for a request with the most entries, in IPv6.
const REQUEST_BYTES_MAX: u64 = 8 << 20;
const MESSAGE_CHARS_MAX: usize = 400;

/// Runs `mesh-agent firewall`: serves the requests on standard input, which is a Unix socket.
/// Before the package removes the rules, it runs `mesh-agent firewall forget`, and
/// `mesh-boot-observer.service` runs `mesh-agent firewall observe-boot`.
pub fn main() -> ExitCode {
    if std::env::args_os().skip(1).eq(["firewall", "forget"]) {
        let Err(error) = forget_translations() else { return ExitCode::SUCCESS };
        let _ = writeln!(io::stderr(), "cannot delete the agent's conntrack entries: {error}");
        return ExitCode::FAILURE;
    } else if std::env::args_os().skip(1).eq(["firewall", "observe-boot"]) {
        let Err(error) = boot::observe() else { return ExitCode::SUCCESS };
        let _ = writeln!(io::stderr(), "cannot observe the calls of this boot: {error}");
        return ExitCode::FAILURE;
    }
    let Ok(agent) = rustix::net::sockopt::socket_peercred(io::stdin()) else {
        let _ = writeln!(io::stderr(), "mesh-agent firewall is started by mesh-firewall.socket");
        return ExitCode::from(2);
    };
    // An error means that the agent has gone.
    let stream = io::stdin().as_fd().try_clone_to_owned();
    let _ended = stream.and_then(|stream| serve_agent(&stream.into(), agent.uid.as_raw()));
    ExitCode::SUCCESS
}

/// Serves one connection of the user `agent`. Its first message says which kind of requests it has.
pub(super) fn serve_agent(stream: &UnixStream, agent: u32) -> io::Result<()> {
    let mut first = [0];
    let received = recv_fds(stream, &mut first)?;
    if !received.fds.is_empty() {
        let result = received.fds.into_iter().try_for_each(hold_back_fins);
        return send(stream, &HelperEvent::Done(result.map_err(|error| error.to_string())));
    }
    let mut input = BufReader::new(first[..received.len].chain(stream));
    let line = read_line(&mut input)?;
    let is_for_members = serde_json::from_slice::<HelperRequest>(&line).is_err();
    let input = line.as_slice().chain(input);
    match is_for_members {
        true => serve(input, stream, |rules| {
            run_nft(&rules.script(agent)).map_err(|error| error.to_string())
        }),
        false => serve_events(input, stream, agent),
    }
}

fn read_line(input: impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    input.take(REQUEST_BYTES_MAX).read_until(b'\n', &mut line)?;
    Ok(line)
}

fn send(mut output: impl Write, event: &HelperEvent) -> io::Result<()> {
    output.write_all((serde_json::to_string(event)? + "\n").as_bytes())
}

/// Serves `HelperRequest`s until the input ends or one is malformed. No verdict waits for `nft`.
fn serve_events(mut input: impl BufRead, output: &UnixStream, agent: u32) -> io::Result<()> {
    let output = Mutex::new(output);
    let send = |event| send(*output.lock().unpoisoned(), &event);
    let (queue, (changes, queued)) = (&HandshakeQueue::open()?, sync_channel(1));
    let holds = &Mutex::new(Holds::default());
    std::thread::scope(|scope| {
        let send = &send;
        scope.spawn(move || {
            let (mut bound, mut redirects) = (None, RedirectState::default());
            for request in queued {
                let result = match request {
                    HelperRequest::Hold(addresses) => match bound {
                        Some(number) => Ok(number),
                        None => queue.bind(HOLD_QUEUES).inspect(|number| {
                            bound = Some(*number);
                            scope.spawn(|| queue.run(|held| send(HelperEvent::Held(held))));
                            scope.spawn(|| restore_after_deletions(holds, queue));
                        }),
                    }
                    .map_err(ProgramError::Queue)
                    .and_then(|number| holds.lock().unpoisoned().set(addresses, number)),
                    HelperRequest::Stamp(users) => run_nft(&stamp_script(&users)),
                    HelperRequest::Redirect(wanted) => {
                        redirects.apply(&wanted, agent).map(|count| {
                            let _gone = (count > 0).then(|| send(HelperEvent::Untracked(count)));
                        })
                    }
                    HelperRequest::CheckFirewall(calls) => conflicts(&calls).map(|all| {
                        for (call, rule) in all {
                            let _gone = send(HelperEvent::Conflict(call, rule));
                        }
                    }),
                    HelperRequest::Observe => adoption::observe(agent).map(|counts| {
                        let _gone = counts.map(|counts| send(HelperEvent::Observed(counts)));
                    }),
                    HelperRequest::ClosePorts(ports) => adoption::close_ports(&ports),
                    _ => Err(ProgramError::Unknown),
                };
                let _gone = send(HelperEvent::Done(result.map_err(|error| error.to_string())));
            }
        });
        while let Some(request) =
            read_line(&mut input).ok().and_then(|line| serde_json::from_slice(&line).ok())
        {
            match request {
                HelperRequest::Accept(handshake) => queue.release(handshake, true),
                HelperRequest::Refuse(handshake) => queue.release(handshake, false),
                change => drop(changes.send(change)),
            }
        }
        queue.close();
        drop(changes);
    });
    Ok(())
}

/// Serves `MemberRules` until the input ends or one is malformed.
fn serve(
    mut input: impl BufRead, mut output: impl Write,
    mut apply: impl FnMut(MemberRules) -> Result<(), String>,
) -> io::Result<()> {
    loop {
        let line = read_line(&mut input)?;
        if line.is_empty() {
            return Ok(());
        }
        let Ok(rules) = serde_json::from_slice(&line) else {
            return output
                .write_all(b"error the firewall helper does not understand the request\n");
        };
        let response = match apply(rules) {
            Ok(()) => "ok".to_owned(),
            Err(cause) => format!("error {cause}")
                .replace(char::is_control, " ")
                .chars()
                .take(MESSAGE_CHARS_MAX)
                .collect(),
        };
        output.write_all((response + "\n").as_bytes())?;
    }
}

fn run_nft(script: &str) -> Result<(), ProgramError> {
    run("nft", "-f -", script).map(drop)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn each_request_gets_one_line_and_text_is_never_applied() {
        let input =
            "{\"down\":[\"10.0.0.1:1\"]}\n{}\n{\"down\":[\"10.0.0.1:1; flush ruleset\"]}\n{}\n";
        let (mut output, mut applied) = (Vec::new(), 0);
        let apply = |rules: MemberRules| {
            applied += 1;
            rules.down.map(drop).ok_or("two\nlines".to_owned())
        };
        serve(input.as_bytes(), &mut output, apply).unwrap();
        let want =
            "ok\nerror two lines\nerror the firewall helper does not understand the request\n";
        assert_eq!((String::from_utf8(output).unwrap().as_str(), applied), (want, 2));
    }
}
