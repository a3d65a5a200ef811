//! [`Terminal`]: the terminal while it is ours.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::sync::mpsc;

use super::keys::{Key, decode};
use super::render::{Line, Style};

/// How long it waits for keys at a time: as long it takes to end.
const KEYS_WAIT: Duration = Duration::from_millis(100);

/// A terminal that sends each key at once and shows only what is drawn; as it was once dropped.
#[derive(Debug)]
pub(super) struct Terminal {
    before: Arc<Termios>,
    has_colours: bool,
}

impl Terminal {
    /// Takes the terminal over.
    ///
    /// # Errors
    /// If standard input or output is none.
    pub(super) fn enter() -> io::Result<Self> {
        let before = Arc::new(tcgetattr(io::stdin())?);
        let terminal = Self {
            before: Arc::clone(&before),
            has_colours: std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()),
        };
        // a release ends at once where it panics, and drops nothing
        let said = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            restore(&before);
            said(info);
        }));
        let mut raw = Termios::clone(&terminal.before);
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Flush, &raw)?;
        write(ENTER)?;
        Ok(terminal)
    }

    /// Columns and rows, of which there are some.
    pub(super) fn size(&self) -> (usize, usize) {
        let size = tcgetwinsize(io::stdout()).map(|size| (size.ws_col, size.ws_row));
        let (columns, rows) = size.ok().filter(|(c, r)| *c > 0 && *r > 0).unwrap_or((80, 24));
        (usize::from(columns), usize::from(rows))
    }

    /// The keys that are pressed from now on; closed when there is no terminal any more.
    ///
    /// # Errors
    /// If the kernel gives no thread.
    pub(super) fn keys(&self) -> io::Result<mpsc::Receiver<Key>> {
        let (sender, keys) = mpsc::channel(16);
        let reading = move || {
            while !sender.is_closed() {
                match read() {
                    Ok(Some(keys)) => {
                        for key in keys {
                            if sender.blocking_send(key).is_err() {
                                return;
                            }
                        }
                    }
                    Ok(None) => {}
                    Err(_) => return,
                }
            }
        };
        std::thread::Builder::new().name("keys".to_owned()).spawn(reading)?;
        Ok(keys)
    }

    /// Draws `lines` from the first row on.
    ///
    /// # Errors
    /// If it cannot be written.
    pub(super) fn draw(&self, lines: &[Line]) -> io::Result<()> {
        let mut text = HOME.to_owned();
        for (number, (style, line)) in lines.iter().enumerate() {
            let begin = match style {
                Style::Plain => "",
                Style::Title => "\u{1b}[1m",
                Style::Head => "\u{1b}[4m",
                Style::Chosen => "\u{1b}[7m",
                Style::Bad if self.has_colours => "\u{1b}[31m",
                Style::Bad => "\u{1b}[1m",
            };
            let end = if number > 0 { "\r\n" } else { "" };
            text.push_str(&format!("{end}{begin}{line}\u{1b}[0m"));
        }
        write(&text)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        restore(&self.before);
    }
}

/// Gives the terminal back; if that fails, it is gone.
fn restore(before: &Termios) {
    let _ = write(LEAVE);
    let _ = tcsetattr(io::stdin(), OptionalActions::Flush, before);
}

/// The keys that come within [`KEYS_WAIT`].
fn read() -> io::Result<Option<Vec<Key>>> {
    let stdin = io::stdin();
    let wait = Timespec { tv_sec: 0, tv_nsec: i64::from(KEYS_WAIT.subsec_nanos()) };
    match poll(&mut [PollFd::new(&stdin, PollFlags::IN)], Some(&wait)) {
        Ok(0) | Err(rustix::io::Errno::INTR) => return Ok(None),
        Ok(_) => {}
        Err(error) => return Err(error.into()),
    }
    let mut bytes = [0; 256];
    match rustix::io::read(&stdin, &mut bytes)? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        len => Ok(Some(decode(bytes.get(..len).unwrap_or_default()))),
    }
}

fn write(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// To a screen of its own, without a cursor, that does not wrap lines.
const ENTER: &str = "\u{1b}[?1049h\u{1b}[?25l\u{1b}[?7l";
/// Back to what was there before.
const LEAVE: &str = "\u{1b}[0m\u{1b}[?7h\u{1b}[?25h\u{1b}[?1049l";
const HOME: &str = "\u{1b}[H";
