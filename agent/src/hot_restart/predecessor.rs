//! The new process's side.

use std::error::Error;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_net::telemetry::Chain;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::HandoverError;
use super::wire::{Message, Wire, refused};

/// Listening sockets that are taken over.
const SOCKETS_MAX: usize = 16_384;

/// How long the new one waits for the data directory: the old one ends what it is writing.
const TAKE_WITHIN: Duration = Duration::from_secs(30);

/// ... and then to be the main process.
const LEAD_WITHIN: Duration = Duration::from_secs(10);

/// For the old process to say how many calls it still carries.
const CALLS_WITHIN: Duration = Duration::from_secs(1);

/// The process that this one takes over from.
#[derive(Debug)]
pub struct Predecessor {
    wire: Wire,
    /// The number of the last question. Held while one is open, for there is one wire.
    asked: Mutex<u64>,
}

impl Predecessor {
    /// The one at the other end of `wire`, which it gave to this process.
    pub fn new(wire: OwnedFd) -> Self {
        Self { wire: Wire::new(wire), asked: Mutex::default() }
    }

    /// The one that passed its wire as standard input. That stays open, so that the other one hears
    /// when this process ends.
    ///
    /// # Errors
    /// If there are no descriptors left.
    pub fn on_stdin() -> io::Result<Self> {
        io::stdin().as_fd().try_clone_to_owned().map(Self::new)
    }

    /// Tells it why this process cannot take over. It stays in charge.
    pub fn refuse(&self, why: &(dyn Error + 'static)) {
        if let Err(error) = self.wire.say(&refused(&Chain(why).to_string()), &[]) {
            tracing::debug!("the old process does not hear: {error}");
        }
    }

    /// Has it end soon what it has begun, however long that would last: this process hands over
    /// itself, and there are two at a time.
    pub(crate) fn press(&self) {
        // one that has ended already does not mind
        let _gone = self.wire.say(&Message::Over, &[]);
    }

    /// How many calls it still carries to the instance of `service` on `port`, with those of the process
    /// before it: none once it has ended. One that does not say so in time may have some: that counts as
    /// one.
    pub(crate) async fn calls(&self, service: &ServiceName, port: u16) -> u64 {
        let asking = async {
            let mut asked = self.asked.lock().await;
            *asked += 1;
            let number = *asked;
            let question = Message::Calls { number, service: service.clone(), port };
            if let Err(why) = self.wire.say(&question, &[]) {
                return u64::from(!is_end(&why));
            }
            loop {
                match self.wire.hear().await {
                    Ok((Message::Carries { number: of, calls }, _)) if of == number => {
                        return calls;
                    }
                    // late, or of a later release
                    Ok(_) => {}
                    Err(why) if is_end(&why) => return 0,
                    Err(why) if why.kind() == io::ErrorKind::InvalidData => {}
                    Err(_) => return 1,
                }
            }
        };
        timeout(CALLS_WITHIN, asking).await.unwrap_or(1)
    }

    /// Resolves once it has ended. Cancel safe.
    pub(crate) async fn ended(&self) {
        self.wire.gone().await;
    }

    /// Its listening sockets.
    pub(crate) async fn sockets(&self) -> Result<Vec<OwnedFd>, HandoverError> {
        let mut all = Vec::new();
        loop {
            match self.hear(TAKE_WITHIN).await? {
                (Message::Sockets { more: true }, part) if all.len() < SOCKETS_MAX => {
                    all.extend(part);
                }
                (Message::Sockets { more: false }, _) => return Ok(all),
                (other, _) => return Err(out_of_turn(&other)),
            }
        }
    }

    /// Tells it that this process could take over, and waits for the lock of the data directory:
    /// from then on this one writes there.
    pub(crate) async fn prepared(&self) -> Result<File, HandoverError> {
        let message = Message::Prepared { pid: std::process::id() };
        match self.ask(&message, TAKE_WITHIN).await? {
            (Message::Take, fds) => match fds.into_iter().next() {
                Some(lock) => Ok(lock.into()),
                None => Err(HandoverError::Wire(io::Error::other("found no lock"))),
            },
            (other, _) => Err(out_of_turn(&other)),
        }
    }

    /// Tells it that this process serves, and waits until it is the service's main one.
    pub(crate) async fn serving(&self) -> Result<(), HandoverError> {
        match self.ask(&Message::Serving, LEAD_WITHIN).await? {
            (Message::Lead, _) => Ok(()),
            (other, _) => Err(out_of_turn(&other)),
        }
    }

    async fn ask(&self, message: &Message, within: Duration) -> Result<Heard, HandoverError> {
        self.wire.say(message, &[]).map_err(HandoverError::Wire)?;
        self.hear(within).await
    }

    async fn hear(&self, within: Duration) -> Result<Heard, HandoverError> {
        let heard = timeout(within, self.wire.hear()).await;
        heard.map_err(|_| HandoverError::Late(within))?.map_err(HandoverError::Wire)
    }
}

/// Whether the other process has ended.
fn is_end(why: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, NotConnected, UnexpectedEof};
    matches!(why.kind(), BrokenPipe | ConnectionReset | NotConnected | UnexpectedEof)
}

type Heard = (Message, Vec<OwnedFd>);

fn out_of_turn(message: &Message) -> HandoverError {
    HandoverError::Wire(io::Error::other(format!("found {message:?} out of turn")))
}
