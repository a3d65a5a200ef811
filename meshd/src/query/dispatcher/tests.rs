#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use mesh_core::limits::ANSWER_PIECE_BYTES_MAX;
use mesh_core::query::{TappedCall, TappedCalls};
use mesh_core::time::UnixMillis;

use super::*;

const TIME: Duration = Duration::from_secs(8);

fn node(name: &str) -> NodeName {
    name.parse().unwrap()
}

/// Returns the ID of the next query that the agent receives.
async fn asked(line: &mut Line) -> u64 {
    match line.next().await {
        ToAgent::Ask(ask) => ask.id,
        other => panic!("{other:?}"),
    }
}

fn calls(count: usize, left_out: u64) -> Part {
    let call = TappedCall {
        at: UnixMillis(0),
        side: "inbound".to_owned(),
        src: "web".to_owned(),
        dst: "orders".to_owned(),
        code: "done".to_owned(),
        took_us: 0,
        ..TappedCall::default()
    };
    Part::Calls(TappedCalls { calls: vec![call; count], left_out })
}

#[tokio::test]
async fn newest_process_is_queried_and_only_its_parts_count() {
    let desk = Arc::<Desk>::default();
    assert!(desk.ask(&node("a"), &Question::Proxy, TIME).unwrap().is_none());
    let mut newest = desk.open(&node("a"), 7);
    let _older = desk.open(&node("a"), 6);
    let _other = desk.open(&node("b"), 9);
    let mut answer = desk.ask(&node("a"), &Question::Proxy, TIME).unwrap().unwrap();
    let id = asked(&mut newest).await;
    desk.told(&node("b"), Told1 { id, part: Part::Piece(vec![6]) });
    desk.told(&node("a"), Told1 { id: id + 1, part: Part::Piece(vec![6]) });
    desk.told(&node("a"), Told1 { id, part: Part::Piece(vec![1]) });
    desk.told(&node("a"), Told1 { id, part: Part::End });
    desk.told(&node("a"), Told1 { id, part: Part::Piece(vec![2]) });
    assert_eq!(answer.next().await, Part::Piece(vec![1]));
    assert_eq!(answer.next().await, Part::End);
    assert_eq!(answer.next().await, Part::Failed("its stream ended".to_owned()), "no more");
    drop(answer);
    let mut answer = desk.ask(&node("a"), &Question::Proxy, TIME).unwrap().unwrap();
    let id = asked(&mut newest).await;
    let large = Part::Piece(vec![0; ANSWER_PIECE_BYTES_MAX + 1]);
    desk.told(&node("a"), Told1 { id, part: large });
    assert!(matches!(answer.next().await, Part::Failed(_)), "too much at once");
}

#[tokio::test]
async fn dropped_queries_and_streams_are_removed() {
    let desk = Arc::<Desk>::default();
    let mut line = desk.open(&node("a"), 1);
    let answer = desk.ask(&node("a"), &Question::Report, TIME).unwrap().unwrap();
    let id = asked(&mut line).await;
    drop(answer);
    assert_eq!(line.next().await, ToAgent::Unask(Unask1 { id }));
    let mut answer = desk.ask(&node("a"), &Question::Report, TIME).unwrap().unwrap();
    drop(line);
    assert!(matches!(answer.next().await, Part::Failed(_)));
    drop(answer);
    let table = desk.lock();
    assert!(table.lines.is_empty() && table.asked.is_empty());
}

#[tokio::test]
async fn slow_caller_never_blocks_the_agent() {
    let desk = Arc::<Desk>::default();
    let mut line = desk.open(&node("a"), 1);
    let mut answer = desk.ask(&node("a"), &Question::Proxy, TIME).unwrap().unwrap();
    let id = asked(&mut line).await;
    for _ in 0..PARTS_MAX + 5 {
        desk.told(&node("a"), Told1 { id, part: calls(2, 1) });
    }
    for _ in 0..PARTS_MAX {
        assert_eq!(answer.next().await, calls(2, 1));
    }
    desk.told(&node("a"), Told1 { id, part: calls(1, 0) });
    assert_eq!(answer.next().await, calls(1, 15), "what was not read is counted");
}

#[test]
fn queries_are_limited_per_agent_and_per_caller() {
    let desk = Arc::<Desk>::default();
    let line = desk.open(&node("a"), 1);
    let ask = || desk.ask(&node("a"), &Question::Proxy, TIME);
    let open: Vec<_> = (0..QUESTIONS_PER_NODE_MAX).map(|_| ask().unwrap()).collect();
    assert!(matches!(ask(), Err(NoAnswer::Crowded(_))));
    drop((open, line));
    let by = |name: String| Principal::Node(name.parse().unwrap());
    let turns = |name: &str, count| -> Vec<Turn> {
        (0..count).map(|_| desk.turn(&by(name.to_owned())).unwrap()).collect()
    };
    let first = turns("n-0", TURNS_EACH_MAX);
    assert!(desk.turn(&by("n-0".to_owned())).is_err());
    let others: Vec<_> = (1..TURNS_MAX / TURNS_EACH_MAX)
        .map(|other| turns(&format!("n-{other}"), TURNS_EACH_MAX))
        .collect();
    assert!(desk.turn(&by("n-99".to_owned())).is_err(), "all together");
    drop((first, others));
    assert!(desk.lock().turns.is_empty());
}
