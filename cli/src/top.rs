//! `longboat top`: samples a running host and owns the terminal.
//!
//! Invariant: the terminal is restored on every exit that the process can see: a key, an error, a panic or a signal.
//! Sampling has its own thread, so a host that does not answer delays no key.

mod cluster_page;
mod screen;
mod widgets;

use crate::Outcome;
use crate::target::RunningHost;
use crate::text::Out;
use clap::Args;
use longboat::{AdminClient, AdminError};
use ratatui::Terminal;
use ratatui::backend::TermionBackend;
use ratatui::termion::event::Key;
use ratatui::termion::input::TermRead;
use ratatui::termion::raw::IntoRawMode;
use ratatui::termion::screen::IntoAlternateScreen;
use screen::Screen;
use serde_json::{Value, json};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGWINCH};
use signal_hook::iterator::Signals;
use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

/// The first sample is short, so that the screen appears at once.
const FIRST_INTERVAL: Duration = Duration::from_millis(200);
/// How much longer than the interval the host may take to answer.
const GRACE: Duration = Duration::from_secs(30);
/// How much longer than the interval the host may be silent before the screen says so.
const PATIENCE: Duration = Duration::from_secs(3);
/// The pause before connecting again after an error.
const BACKOFF: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct Top {
    #[command(flatten)]
    target: RunningHost,
    /// The time that each sample covers, from 100ms to 1m.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = crate::time_within(100, 60_000))]
    interval: Duration,
    /// The most groups in each list, up to 1000.
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=1000))]
    rows: u16,
    /// Start on the cluster page. `c` switches pages.
    #[arg(long, conflicts_with = "json")]
    cluster: bool,
    /// Print one sample as JSON and exit.
    #[arg(long)]
    json: bool,
}

enum Event {
    Sample(Result<Value, AdminError>),
    Health(Result<Value, AdminError>),
    Silence,
    TogglePage,
    TogglePause,
    Resize,
    Quit,
}

impl Top {
    fn sample(&self, client: &AdminClient, interval: Duration) -> Result<Value, AdminError> {
        let request = json!({ "command": "top", "interval_ms": interval.as_millis() as u64, "rows": self.rows });
        client.request(&request, interval + GRACE, drop)
    }

    fn keep_sampling(&self, client: &AdminClient, events: &SyncSender<Event>) {
        loop {
            let sample = self.sample(client, self.interval);
            let pause = if sample.is_ok() { Duration::ZERO } else { BACKOFF };
            if events.send(Event::Sample(sample)).is_err() {
                return;
            }
            thread::sleep(pause);
        }
    }
}

/// Asks for the cluster's health while the cluster page is shown, because each request costs every host something.
fn keep_checking(client: &AdminClient, interval: Duration, is_shown: &AtomicBool, events: &SyncSender<Event>) {
    let request = json!({ "command": "cluster", "name": "health" });
    loop {
        while !is_shown.load(Ordering::SeqCst) {
            thread::park();
        }
        if events.send(Event::Health(client.request(&request, GRACE, drop))).is_err() {
            return;
        }
        thread::park_timeout(interval.max(BACKOFF));
    }
}

pub(crate) fn run(top: Top) -> Outcome<()> {
    let client = top.target.client()?;
    if top.json {
        return Out::with(|out| out.json(&top.sample(&client, top.interval)?));
    }
    if !(io::stdin().is_terminal() && io::stdout().is_terminal()) {
        return Err("top needs a terminal; use --json in scripts".into());
    }
    let mut screen = Screen::new(top.sample(&client, FIRST_INTERVAL)?);
    let mut signals = Signals::new([SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGWINCH])?;
    // Dropping this shows the cursor, leaves the alternate screen and ends raw mode.
    let mut terminal = Terminal::new(TermionBackend::new(io::stdout().into_raw_mode()?.into_alternate_screen()?))?;

    let (sender, events) = sync_channel(16);
    let [samples, checks, keys] = [(); 3].map(|()| sender.clone());
    let (sampler, interval) = (client.clone(), top.interval);
    let shows_cluster = Arc::new(AtomicBool::new(top.cluster));
    let is_shown = Arc::clone(&shows_cluster);
    let checker = thread::Builder::new().spawn(move || keep_checking(&client, interval, &is_shown, &checks))?;
    thread::Builder::new().spawn(move || top.keep_sampling(&sampler, &samples))?;
    thread::Builder::new().spawn(move || read_keys(&keys))?;
    thread::Builder::new().spawn(move || {
        signals
            .forever()
            .try_for_each(|signal| sender.send(if signal == SIGWINCH { Event::Resize } else { Event::Quit }))
    })?;
    loop {
        let draw = if shows_cluster.load(Ordering::SeqCst) { Screen::draw_cluster } else { Screen::draw };
        terminal.draw(|frame| draw(&screen, frame))?;
        let event = match events.recv_timeout(interval + PATIENCE) {
            Err(RecvTimeoutError::Timeout) => Event::Silence,
            received => received?,
        };
        match event {
            Event::Silence => screen.note_silence(),
            Event::Sample(sample) => screen.update(sample),
            Event::Health(health) => screen.update_health(health),
            Event::TogglePage => {
                shows_cluster.fetch_not(Ordering::SeqCst);
                checker.thread().unpark();
            }
            Event::TogglePause => screen.toggle_pause(),
            Event::Resize => {}
            Event::Quit => return Ok(()),
        }
    }
}

/// Sends `Quit` at the end of input too, which means that the terminal has closed.
fn read_keys(events: &SyncSender<Event>) {
    let quits = |key: &Key| matches!(key, Key::Char('q') | Key::Esc | Key::Ctrl('c'));
    let keys = io::stdin().keys().map_while(Result::ok).take_while(|key| !quits(key));
    let toggles = keys.filter_map(|key| match key {
        Key::Char('p' | ' ') => Some(Event::TogglePause),
        Key::Char('c' | '\t') => Some(Event::TogglePage),
        _ => None,
    });
    // The receiver is dropped only when the process is exiting.
    let _ = toggles.chain([Event::Quit]).try_for_each(|event| events.send(event));
}
