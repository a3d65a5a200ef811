//! How long a call may take whose request takes its time: who uploads slowly is not answered late.

use std::pin::Pin;

use tokio::time::{Instant, timeout_at};

use super::super::tcp::Moved;
use super::send::Limit;

/// What comes of `sending` within `limit`, which counts from the end of the request's body if that is
/// watched, as long as it moves. `None` if that is too late. It stays where it is: given by value it
/// would be held twice.
pub(super) async fn in_time<T>(
    mut sending: Pin<&mut impl Future<Output = T>>, limit: Limit, upload: Option<Moved>,
) -> Option<T> {
    let (mut by, mut before) = (limit.by, 0);
    loop {
        if let Ok(sent) = timeout_at(by, sending.as_mut()).await {
            return Some(sent);
        }
        let upload = upload.as_ref()?;
        let (now, moved) = (Instant::now(), upload.get());
        by = match upload.sent_at() {
            Some(sent) => sent + limit.allowed,
            None if moved != before => now + limit.allowed,
            None => return None,
        };
        if by <= now {
            return None;
        }
        before = moved;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::sleep;

    use super::*;

    /// After how many seconds a call ends whose body moves for `upload` seconds, a part each, and is
    /// answered `answer` seconds after its end; and whether in time.
    async fn call(upload: u64, ends: bool, answer: u64) -> (u64, bool) {
        let (began, allowed) = (Instant::now(), Duration::from_secs(10));
        let limit = Limit::new(began + allowed, allowed);
        let moved = Moved::default();
        let sending = async {
            for _ in 0..upload {
                sleep(Duration::from_secs(1)).await;
                moved.add(1);
            }
            if !ends {
                std::future::pending::<()>().await;
            }
            moved.sent();
            sleep(Duration::from_secs(answer)).await;
        };
        let sent = in_time(std::pin::pin!(sending), limit, Some(moved.clone())).await;
        (began.elapsed().as_secs(), sent.is_some())
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_for_an_answer_begins_when_the_request_was_sent() {
        assert_eq!(call(3, true, 5).await, (8, true), "within its time at all");
        assert_eq!(call(60, true, 5).await, (65, true), "while it moves");
        assert_eq!(call(60, true, 11).await, (70, false), "but not for ever after");
        assert_eq!(call(0, false, 0).await, (10, false), "nothing moves");
        let (ended, in_time) = call(25, false, 0).await;
        assert!(!in_time && (35..=45).contains(&ended), "it stands still: {ended}");
    }
}
