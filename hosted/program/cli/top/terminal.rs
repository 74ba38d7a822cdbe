//! A report on the terminal's alternate screen, which is refreshed until the user ends it.
//!
//! # Invariants
//!
//! * The terminal is restored before a key or a caught signal ends or stops the process.
//! * Keys and signals take effect even while a measurement waits for the device or the leader.
//! * A process in the background leaves the keyboard alone, since using it would stop the process.

use crate::failure::Failure;
use crate::output::{put, put_verbatim};
use rustix::termios::{self, LocalModes, OptionalActions, SpecialCodeIndex, Termios};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP, SIGWINCH};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;
use std::io::{self, Read, stdin, stdout};
use std::sync::mpsc::sync_channel;
use std::thread;

/// Switches to the alternate screen and hides the cursor, and the reverse.
const ENTER: &[u8] = b"\x1b[?1049h\x1b[?25l";
const LEAVE: &[u8] = b"\x1b[?25h\x1b[?1049l";
/// Erases from the top left on. Some terminals would add a cleared screen to their scrollback.
const ERASE: &[u8] = b"\x1b[H\x1b[J";

/// The size of a terminal.
#[derive(Debug, Clone, Copy)]
pub(super) struct Size {
    pub(super) lines: usize,
    pub(super) columns: usize,
}

enum Event<T> {
    Measured(T),
    Signal(i32),
    Quit,
}

/// Shows `report`, and then each result of `measure`. `draw` gives the lines of a report.
pub(super) fn show<T: Send + 'static>(
    mut report: T,
    mut measure: impl FnMut() -> T + Send + 'static,
    draw: impl Fn(&T, Size) -> Vec<String>,
) -> Result<(), Failure> {
    let mut signals =
        Signals::new([SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP, SIGWINCH]).map_err(failure)?;
    let mut screen = Screen::enter()?;
    let (sender, events) = sync_channel(0);
    let (of_signals, of_keys) = (sender.clone(), sender.clone());
    // These threads end with the process.
    thread::spawn(move || while sender.send(Event::Measured(measure())).is_ok() {});
    thread::spawn(move || signals.forever().all(|it| of_signals.send(Event::Signal(it)).is_ok()));
    if screen.saved.is_some() {
        thread::spawn(move || {
            let mut keys = stdin().lock().bytes().map_while(Result::ok);
            keys.any(|key| key.eq_ignore_ascii_case(&b'q')) && of_keys.send(Event::Quit).is_ok()
        });
    }
    loop {
        let size = size().unwrap_or(Size { lines: 24, columns: 80 });
        let mut lines = draw(&report, size);
        lines.truncate(size.lines);
        put_verbatim(ERASE).and_then(|()| put(lines.join("\n").as_bytes()))?;
        match events.recv() {
            Ok(Event::Measured(next)) => report = next,
            Ok(Event::Signal(SIGWINCH)) => {}
            Ok(Event::Signal(signal)) => {
                drop(screen);
                emulate_default_handler(signal).map_err(failure)?;
                screen = Screen::enter()?;
            }
            Ok(Event::Quit) | Err(_) => return Ok(()),
        }
    }
}

fn size() -> Option<Size> {
    let size = termios::tcgetwinsize(stdout()).ok().filter(|it| it.ws_row > 0 && it.ws_col > 0)?;
    Some(Size { lines: size.ws_row.into(), columns: size.ws_col.into() })
}

fn failure(error: impl Into<io::Error>) -> Failure {
    Failure::new(format!("cannot set up the terminal: {}; use --once", error.into()))
}

/// The alternate screen, until it is dropped.
struct Screen {
    /// The keyboard's former settings, if keys are read.
    saved: Option<Termios>,
}

impl Screen {
    fn enter() -> Result<Screen, Failure> {
        let is_behind =
            termios::tcgetpgrp(stdin()).is_ok_and(|it| it != rustix::process::getpgrp());
        let screen = Screen { saved: termios::tcgetattr(stdin()).ok().filter(|_| !is_behind) };
        if let Some(mut keys) = screen.saved.clone() {
            keys.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
            keys.special_codes[SpecialCodeIndex::VMIN] = 1;
            termios::tcsetattr(stdin(), OptionalActions::Now, &keys).map_err(failure)?;
        }
        put_verbatim(ENTER).map(|()| screen)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // These fail only if the terminal is gone.
        let _ = put_verbatim(LEAVE);
        let _ = self.saved.as_ref().map(|it| termios::tcsetattr(stdin(), OptionalActions::Now, it));
    }
}
