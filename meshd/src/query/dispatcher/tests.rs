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
async fn next_query_id(line: &mut QueryChannel) -> u64 {
    match line.next().await {
        ToAgent::Ask(ask) => ask.id,
        other => panic!("{other:?}"),
    }
}

fn calls(count: usize, left_out: u64) -> ResponsePart {
    let call = TappedCall {
        at: UnixMillis(0),
        side: "inbound".to_owned(),
        src: "web".to_owned(),
        dst: "orders".to_owned(),
        code: "done".to_owned(),
        took_us: 0,
        ..TappedCall::default()
    };
    ResponsePart::Calls(TappedCalls { calls: vec![call; count], left_out })
}

#[tokio::test]
async fn newest_process_is_queried_and_only_its_parts_count() {
    let desk = Arc::<QueryDispatcher>::default();
    assert!(desk.send_query(&node("a"), &AgentQuery::Proxy, TIME).unwrap().is_none());
    let mut newest = desk.open(&node("a"), 7);
    let _older = desk.open(&node("a"), 6);
    let _other = desk.open(&node("b"), 9);
    let mut answer = desk.send_query(&node("a"), &AgentQuery::Proxy, TIME).unwrap().unwrap();
    let id = next_query_id(&mut newest).await;
    desk.deliver_part(&node("b"), QueryResponseV1 { id, part: ResponsePart::Piece(vec![6]) });
    desk.deliver_part(
        &node("a"),
        QueryResponseV1 { id: id + 1, part: ResponsePart::Piece(vec![6]) },
    );
    desk.deliver_part(&node("a"), QueryResponseV1 { id, part: ResponsePart::Piece(vec![1]) });
    desk.deliver_part(&node("a"), QueryResponseV1 { id, part: ResponsePart::End });
    desk.deliver_part(&node("a"), QueryResponseV1 { id, part: ResponsePart::Piece(vec![2]) });
    assert_eq!(answer.next().await, ResponsePart::Piece(vec![1]));
    assert_eq!(answer.next().await, ResponsePart::End);
    assert_eq!(answer.next().await, ResponsePart::Failed("its stream ended".to_owned()), "no more");
    drop(answer);
    let mut answer = desk.send_query(&node("a"), &AgentQuery::Proxy, TIME).unwrap().unwrap();
    let id = next_query_id(&mut newest).await;
    let large = ResponsePart::Piece(vec![0; ANSWER_PIECE_BYTES_MAX + 1]);
    desk.deliver_part(&node("a"), QueryResponseV1 { id, part: large });
    assert!(matches!(answer.next().await, ResponsePart::Failed(_)), "too much at once");
}

#[tokio::test]
async fn dropped_queries_and_streams_are_removed() {
    let desk = Arc::<QueryDispatcher>::default();
    let mut line = desk.open(&node("a"), 1);
    let answer = desk.send_query(&node("a"), &AgentQuery::Report, TIME).unwrap().unwrap();
    let id = next_query_id(&mut line).await;
    drop(answer);
    assert_eq!(line.next().await, ToAgent::Unask(CancelQueryV1 { id }));
    let mut answer = desk.send_query(&node("a"), &AgentQuery::Report, TIME).unwrap().unwrap();
    drop(line);
    assert!(matches!(answer.next().await, ResponsePart::Failed(_)));
    drop(answer);
    let table = desk.lock();
    assert!(table.streams.is_empty() && table.pending.is_empty());
}

#[tokio::test]
async fn slow_caller_never_blocks_the_agent() {
    let desk = Arc::<QueryDispatcher>::default();
    let mut line = desk.open(&node("a"), 1);
    let mut answer = desk.send_query(&node("a"), &AgentQuery::Proxy, TIME).unwrap().unwrap();
    let id = next_query_id(&mut line).await;
    for _ in 0..PARTS_MAX + 5 {
        desk.deliver_part(&node("a"), QueryResponseV1 { id, part: calls(2, 1) });
    }
    for _ in 0..PARTS_MAX {
        assert_eq!(answer.next().await, calls(2, 1));
    }
    desk.deliver_part(&node("a"), QueryResponseV1 { id, part: calls(1, 0) });
    assert_eq!(answer.next().await, calls(1, 15), "dropped calls are counted");
}

#[test]
fn queries_are_limited_per_agent_and_per_caller() {
    let desk = Arc::<QueryDispatcher>::default();
    let line = desk.open(&node("a"), 1);
    let ask = || desk.send_query(&node("a"), &AgentQuery::Proxy, TIME);
    let open: Vec<_> = (0..QUESTIONS_PER_NODE_MAX).map(|_| ask().unwrap()).collect();
    assert!(matches!(ask(), Err(QueryError::TooManyPending(_))));
    drop((open, line));
    let by = |name: String| Principal::Node(name.parse().unwrap());
    let turns = |name: &str, count| -> Vec<QueryPermit> {
        (0..count).map(|_| desk.acquire_permit(&by(name.to_owned())).unwrap()).collect()
    };
    let first = turns("n-0", QUERIES_EACH_MAX);
    assert!(desk.acquire_permit(&by("n-0".to_owned())).is_err());
    let others: Vec<_> = (1..QUERIES_MAX / QUERIES_EACH_MAX)
        .map(|other| turns(&format!("n-{other}"), QUERIES_EACH_MAX))
        .collect();
    assert!(desk.acquire_permit(&by("n-99".to_owned())).is_err(), "the total limit");
    drop((first, others));
    assert!(desk.lock().permits.is_empty());
}
