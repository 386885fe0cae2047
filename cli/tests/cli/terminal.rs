//! Runs `longboat` on a pseudo-terminal, and emulates the screen that it draws.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitStatus};
use std::ptr::null_mut;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use testkit::*;

pub(crate) struct Terminal {
    child: Process,
    controller: File,
    emulator: Arc<Mutex<vt100::Parser>>,
    /// Kept open, so that the terminal's modes outlive the child.
    device: File,
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn nonzero(count: u16) -> std::num::NonZeroU16 {
    count.try_into().unwrap()
}

fn set_size(terminal: &File, rows: u16, columns: u16) {
    let size = libc::winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: the descriptor is open, and this request reads one `winsize`.
    check(unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSWINSZ, &size) }).unwrap();
}

impl Terminal {
    pub(crate) fn run(args: &[&str], rows: u16, columns: u16) -> Self {
        let mut ends = [0; 2];
        let [controller, device] = ends.each_mut();
        // SAFETY: the first two pointers are valid, and the others are optional.
        check(unsafe { libc::openpty(controller, device, null_mut(), null_mut(), null_mut()) }).unwrap();
        // SAFETY: both descriptors are new and have no other owner. Their clones are closed on exec.
        let [controller, device] = ends.map(|end| unsafe { File::from_raw_fd(end) }.try_clone().unwrap());
        set_size(&controller, rows, columns);
        let mut command = Command::new(env!("CARGO_BIN_EXE_longboat"));
        let end = || device.try_clone().unwrap();
        command.args(args).stdin(end()).stdout(end()).stderr(end());
        // SAFETY: all calls are async-signal-safe. The last two make this the child's controlling terminal.
        unsafe {
            command.pre_exec(|| {
                // A background job and `nohup` ignore these signals, and a child would inherit that setting.
                for signal in [libc::SIGINT, libc::SIGQUIT, libc::SIGHUP] {
                    libc::signal(signal, libc::SIG_DFL);
                }
                check(libc::setsid()).and_then(|()| check(libc::ioctl(0, libc::TIOCSCTTY as _, 0)))
            })
        };
        let emulator = Arc::new(Mutex::new(vt100::Parser::new(nonzero(rows), nonzero(columns), 0)));
        let (mut output, screen) = (controller.try_clone().unwrap(), Arc::clone(&emulator));
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = output.read(&mut bytes) {
                screen.lock().unwrap().process(&bytes[..count]);
            }
        });
        Self { child: Process::spawn(&mut command), controller, emulator, device }
    }

    pub(crate) fn screen(&self) -> vt100::Screen {
        self.emulator.lock().unwrap().screen().clone()
    }

    /// Waits until the screen has all `parts`.
    #[track_caller]
    pub(crate) fn wait_for(&self, parts: &[&str]) {
        let start = Instant::now();
        loop {
            let text = self.screen().contents();
            if parts.iter().all(|part| text.contains(part)) {
                return;
            }
            assert!(start.elapsed() < TIMEOUT, "no {parts:?} in:\n{text}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    pub(crate) fn press(&mut self, keys: &str) {
        self.controller.write_all(keys.as_bytes()).unwrap();
    }

    pub(crate) fn resize(&self, rows: u16, columns: u16) {
        self.emulator.lock().unwrap().screen_mut().set_size(nonzero(rows), nonzero(columns));
        set_size(&self.controller, rows, columns);
    }

    pub(crate) fn terminate(&self) {
        // SAFETY: this takes no pointer. The child has not been waited for, so the ID is still its own.
        check(unsafe { libc::kill(self.child.0.id().cast_signed(), libc::SIGTERM) }).unwrap();
    }

    /// Whether input is neither echoed nor buffered by line.
    pub(crate) fn is_raw(&self) -> bool {
        // SAFETY: `termios` has only integers.
        let mut modes: libc::termios = unsafe { std::mem::zeroed() };
        // SAFETY: the descriptor is open, and the pointer is valid.
        check(unsafe { libc::tcgetattr(self.device.as_raw_fd(), &mut modes) }).unwrap();
        modes.c_lflag & (libc::ECHO | libc::ICANON) == 0
    }

    /// Waits for the exit, and checks that the terminal is as it was.
    pub(crate) fn exit_restored(&mut self) -> ExitStatus {
        wait_for("exit", || self.child.0.try_wait().unwrap().is_some());
        wait_for("normal screen", || !self.screen().alternate_screen() && !self.screen().hide_cursor());
        assert!(!self.is_raw());
        self.child.0.wait().unwrap()
    }
}

/// Draws a screen as an image. Each word has its own position, so columns align in any monospace font.
pub(crate) fn svg(screen: &vt100::Screen) -> String {
    let (rows, columns) = (screen.size().0.get(), screen.size().1.get());
    let (width, height) = (columns * 9 + 18, rows * 18 + 18);
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {width} {height}' font-size='15' \
         font-family='DejaVu Sans Mono,Menlo,Consolas,monospace'>\n<rect width='100%' height='100%' rx='6' fill='#14171c'/>\n"
    );
    for row in 0..rows {
        let cells: Vec<_> = (0..columns).map(|column| (column, screen.cell(row, column).unwrap())).collect();
        let style = |cell: &vt100::Cell| (cell.contents().trim().is_empty(), cell.fgcolor(), cell.bold());
        for run in cells.chunk_by(|a, b| style(a.1) == style(b.1)) {
            let (false, color, bold) = style(run[0].1) else { continue };
            let fill = match color {
                vt100::Color::Idx(1) => "#f47067",
                vt100::Color::Idx(2) => "#57ab5a",
                vt100::Color::Idx(6) => "#56d4dd",
                vt100::Color::Idx(8) => "#636e7b",
                _ => "#d1d7e0",
            };
            let text: String = run.iter().map(|(_, cell)| cell.contents()).collect();
            let text = text.replace('&', "&amp;").replace('<', "&lt;");
            let (x, y, length) = (run[0].0 * 9 + 9, row * 18 + 23, run.len() * 9);
            let weight = if bold { " font-weight='bold'" } else { "" };
            write!(svg, "<text x='{x}' y='{y}' textLength='{length}' fill='{fill}'{weight}>{text}</text>").unwrap();
        }
        svg.push('\n');
    }
    svg + "</svg>\n"
}
