//! The keys that end a command which runs until the user stops it: Ctrl-C, or `q` on a terminal.

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use std::io::{IsTerminal, Read, stdin, stdout};
use tokio::sync::oneshot;

/// Waits for Ctrl-C. After the first call, Ctrl-C no longer ends the program by itself.
pub(crate) async fn interrupted() {
    if tokio::signal::ctrl_c().await.is_err() {
        std::future::pending().await
    }
}

/// Waits until the user presses `q`; forever if stdin or stdout is not a terminal.
pub(crate) async fn q_pressed() {
    let Some(_until_the_end) = Unbuffered::terminal() else { return std::future::pending().await };
    let (tell, told) = oneshot::channel();
    std::thread::spawn(move || {
        if stdin().lock().bytes().map_while(Result::ok).any(|key| matches!(key, b'q' | b'Q')) {
            let _nobody_waits = tell.send(());
        }
    });
    if told.await.is_err() {
        std::future::pending().await
    }
}

/// While this exists, the terminal passes each key on at once and doesn't echo it.
struct Unbuffered(Termios);

impl Unbuffered {
    fn terminal() -> Option<Self> {
        if !stdin().is_terminal() || !stdout().is_terminal() {
            return None;
        }
        let before = tcgetattr(stdin()).ok()?;
        let mut modes = before.clone();
        modes.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
        tcsetattr(stdin(), OptionalActions::Now, &modes).ok()?;
        Some(Unbuffered(before))
    }
}

impl Drop for Unbuffered {
    fn drop(&mut self) {
        let _terminal_gone = tcsetattr(stdin(), OptionalActions::Now, &self.0);
    }
}
