//! Connections are spread over the workers, and each stays on its worker.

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
    // The 64 callers are spread over two workers with a difference of at most four, and the links
    // come on top.
    let callers = open(&world.n1);
    assert!(callers.iter().all(|open| (30..=34 + 5).contains(open)), "{callers:?}");
    // orders has one link from each of the caller's workers as web, and one prewarmed link as
    // batch. db has one, or two if a request reached one worker while another was prewarming. The
    // last request may still be finishing.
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
async fn stuck_worker_is_detected() {
    let world = World::new().await;
    let turn = |within| world.n1.handle.viewer().workers_respond(within);
    assert!(turn(Duration::from_secs(10)).await);
    let (go, stand) = std::sync::mpsc::channel::<()>();
    world.n1.handle.workers[1].runtime.spawn(async move { stand.recv() });
    assert!(!turn(Duration::from_millis(200)).await);
    drop(go);
    assert!(turn(Duration::from_secs(10)).await);
    world.stop().await;
}
