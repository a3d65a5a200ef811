//! How callers react to endpoints that hang or ask them to wait.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use tokio::time::timeout;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hanging_instance_is_avoided_even_if_callers_give_up_first() {
    let world = World::new().await;
    let (hangs, good) =
        (App::new(|_| AppBehavior::Hang).await, App::new(|_| AppBehavior::Answer(200)).await);
    deploy(&world, &[&hangs, &good], &Resilience::default());
    let mut late = 0;
    for _ in 0..60 {
        let answered = timeout(Duration::from_millis(200), status(&world, GET)).await;
        late += u32::from(answered.is_err());
    }
    assert!((1..=6).contains(&late), "{late} of 60 callers gave up");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_honors_retry_after() {
    let world = World::new().await;
    let app =
        App::new(|at| if at == 0 { AppBehavior::Soon(503) } else { AppBehavior::Answer(200) })
            .await;
    let retry = Retry { max_backoff_ms: 2_000, ..retrying(&[RetryOn::ServerError]) };
    deploy(&world, &[&app], &with_retry(retry));
    let began = Instant::now();
    assert_eq!((status(&world, GET).await, app.requests()), (200, 2));
    assert!(began.elapsed() >= Duration::from_secs(1), "after {:?}", began.elapsed());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_retry_after_is_retried_on_another_instance() {
    let world = World::new().await;
    // Whichever instance gets the first request responds with a `Retry-After` of one minute.
    let is_told = Arc::new(AtomicBool::new(false));
    let app = || {
        let is_told = Arc::clone(&is_told);
        App::new(move |_| {
            let is_later = is_told.swap(true, Ordering::SeqCst);
            if is_later { AppBehavior::Answer(200) } else { AppBehavior::Wait(503) }
        })
    };
    let apps = [app().await, app().await];
    deploy(&world, &apps.each_ref(), &with_retry(retrying(&[RetryOn::ServerError])));
    assert_eq!(status(&world, GET).await, 200);
    assert_eq!(apps.each_ref().map(App::requests), [1, 1]);
    world.stop().await;
}
