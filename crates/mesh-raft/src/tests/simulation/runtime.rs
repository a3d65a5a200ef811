//! The openraft runtime for simulations. It wraps tokio, pauses or kills tasks together with their
//! server, and derives its randomness from a seed.

use std::cell::Cell;
use std::convert::Infallible;
use std::future::poll_fn;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};

use openraft::OptionalSend;
use openraft::async_runtime::AsyncRuntime;
use rand_core::TryRng;
use tokio::task::JoinHandle;
use tokio::time::{Sleep, Timeout};

use super::*;
use crate::wal::sim::Rng;

tokio::task_local! {
    static HOST: Host;
}

thread_local! {
    static RNG_STATE: Cell<u64> = Cell::new(RandomState::new().build_hasher().finish());
}

/// Seeds openraft's randomness on this thread.
pub(super) fn seed(seed: u64) {
    RNG_STATE.set(seed);
}

/// A simulated process, whose tasks can all be paused or killed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Host(Arc<Mutex<ProcessState>>);

#[derive(Debug, Default)]
struct ProcessState {
    paused: bool,
    dead: bool,
    waiting: Vec<Waker>,
}

impl Host {
    fn life(&self) -> MutexGuard<'_, ProcessState> {
        self.0.lock().unwrap()
    }

    /// Pauses the process like SIGSTOP, while time continues.
    pub(super) fn pause(&self) {
        self.life().paused = true;
    }

    /// Resumes the process like SIGCONT.
    pub(super) fn resume(&self) {
        let waiting = {
            let mut life = self.life();
            life.paused = false;
            std::mem::take(&mut life.waiting)
        };
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Kills the process like SIGKILL, so that none of its tasks runs again.
    pub(super) fn kill(&self) {
        self.life().dead = true;
        self.resume();
    }

    pub(super) fn is_dead(&self) -> bool {
        self.life().dead
    }

    /// Spawns `future` as a task of this process.
    pub(crate) fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let host = self.clone();
        tokio::spawn(async move { host.run(future).await })
    }

    /// Runs `future`, and every task that it makes openraft spawn, as part of this process. Never
    /// completes if the process is killed.
    pub(crate) async fn run<F: Future>(&self, future: F) -> F::Output {
        let mut future = Some(Box::pin(HOST.scope(self.clone(), future)));
        poll_fn(|cx| {
            let mut life = self.life();
            if life.dead {
                drop(life);
                future = None;
                return Poll::Pending;
            }
            if life.paused {
                life.waiting.push(cx.waker().clone());
                return Poll::Pending;
            }
            drop(life);
            future.as_mut().map_or(Poll::Pending, |future| future.as_mut().poll(cx))
        })
        .await
    }
}

/// The simulation's implementation of `AsyncRuntime`.
#[derive(Debug)]
#[allow(unreachable_pub, reason = "the public Raft type configuration refers to this type")]
pub struct Runtime(Tokio);

#[allow(deprecated, reason = "openraft's default runtime, which has moved to a separate crate")]
type Tokio = openraft::impls::TokioRuntime;

impl AsyncRuntime for Runtime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = <Tokio as AsyncRuntime>::Instant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type ThreadLocalRng = SeededRng;
    type Mpsc = <Tokio as AsyncRuntime>::Mpsc;
    type Watch = <Tokio as AsyncRuntime>::Watch;
    type Oneshot = <Tokio as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        match HOST.try_with(Host::clone) {
            Ok(host) => host.spawn(future),
            Err(_) => tokio::spawn(future),
        }
    }

    fn sleep(duration: Duration) -> Sleep {
        Tokio::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Sleep {
        Tokio::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration, future: F,
    ) -> Timeout<F> {
        Tokio::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant, future: F,
    ) -> Timeout<F> {
        Tokio::timeout_at(deadline, future)
    }

    fn is_panic(error: &tokio::task::JoinError) -> bool {
        error.is_panic()
    }

    fn thread_rng() -> SeededRng {
        SeededRng
    }

    fn new(threads: usize) -> Self {
        Self(Tokio::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}

/// This thread's seeded random number generator.
#[derive(Clone, Copy, Debug)]
#[allow(unreachable_pub, reason = "the simulation's runtime refers to this type")]
pub struct SeededRng;

impl TryRng for SeededRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        self.try_next_u64().map(|drawn| (drawn >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        let mut rng = Rng(RNG_STATE.get());
        let drawn = rng.next();
        RNG_STATE.set(rng.0);
        Ok(drawn)
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        bytes.fill_with(|| self.try_next_u64().map_or(0, |drawn| drawn as u8));
        Ok(())
    }
}
