//! Connections are spread over the workers, and stay with the one that has them.

use std::time::Duration;

use super::world::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_and_links_are_spread_over_all_workers() {
    let world = World::new().await;
    let mut clients = Vec::new();
    for n in 0..64 {
        let mut client = Client::open(world.to_orders).await;
        let (head, _) = client.get("/").await.unwrap();
        assert!(head.starts_with("HTTP/1.1 200"), "caller {n}: {head}");
        clients.push(client);
    }
    let open = |agent: &Agent| -> Vec<usize> {
        agent.handle.workers.iter().map(|worker| worker.connections.open()).collect()
    };
    // 64 callers over two, four more on one than on the other at most, and what there is of links
    let callers = open(&world.n1);
    assert!(callers.iter().all(|open| (30..=34 + 5).contains(open)), "{callers:?}");
    // to orders a link of each of the caller's workers as web, and one made ahead as batch; to db
    // one, or two if a call came to one worker while another made it ahead; the last call may just
    // be ending
    let is_even = |open: &[usize]| {
        (4..=5).contains(&open.iter().sum::<usize>()) && open[0].abs_diff(open[1]) <= 1
    };
    let even = async {
        while !is_even(&open(&world.n2)) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let even = tokio::time::timeout(Duration::from_secs(5), even).await;
    assert!(even.is_ok(), "{:?}", open(&world.n2));
    drop(clients);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_that_stands_still_is_noticed() {
    let world = World::new().await;
    let turn = |within| world.n1.handle.viewer().turn(within);
    assert!(turn(Duration::from_secs(10)).await);
    let (go, stand) = std::sync::mpsc::channel::<()>();
    world.n1.handle.workers[1].runtime.spawn(async move { stand.recv() });
    assert!(!turn(Duration::from_millis(200)).await);
    drop(go);
    assert!(turn(Duration::from_secs(10)).await);
    world.stop().await;
}
