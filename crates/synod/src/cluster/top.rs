//! `synod top`: a terminal dashboard of the cluster's last five minutes.
//!
//! The content comes from [`synod_admin::monitor`], and [`screen`] draws it. This module handles
//! the keyboard and the terminal, which is restored however the command ends.

mod lanes;
mod screen;

use std::io::{self, IsTerminal};
use std::time::Duration;

use anyhow::{Context, anyhow};
use clap::Args;
use jiff::ZonedDateTime;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};
use synod_admin::monitor::{Dashboard, Monitor};
use synod_console::{Shutdown, fail};
use tokio::sync::mpsc::{Receiver, channel};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::exit::Exit;
use crate::invocation::Invocation;
use screen::View;

/// Time between two frames, equal to the monitor's poll interval.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Monitor the cluster live: the leader, fault tolerance, and the events of the last five minutes
#[derive(Debug, Args)]
pub(crate) struct Top {}

impl Top {
    /// Draws until the user quits or a signal arrives.
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        if !io::stdout().is_terminal() {
            let advice = "`synod top` needs a terminal, but standard output isn't one\n\
                 hint: use `synod status` instead";
            fail("synod", anyhow!(advice).as_ref());
            return Ok(Exit::Usage);
        }
        let mut stop = Shutdown::listen()?;
        let monitor = Monitor::start(invocation.cluster.to_cluster());
        // A panic restores the terminal too.
        let mut terminal = ratatui::try_init().context("cannot initialize the terminal")?;
        let (input, reader) = input();
        let ended = stop.run_until_requested(show(&mut terminal, &monitor, input)).await;
        // The reader thread must end first, or it would consume the prompt's next input.
        reader.await?;
        ratatui::restore();
        ended.unwrap_or(Ok(())).context("drawing failed")?;
        Ok(Exit::Ok)
    }
}

async fn show(
    terminal: &mut DefaultTerminal,
    monitor: &Monitor,
    mut input: Receiver<Event>,
) -> io::Result<()> {
    let mut ticks = interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut selection = Selection { colours: has_colours(), ..Selection::default() };
    loop {
        let dashboard = monitor.dashboard();
        terminal.draw(|frame| screen::draw(frame, &dashboard, &selection.view()))?;
        tokio::select! {
            _ = ticks.tick() => {}
            event = input.recv() => match event {
                Some(Event::Key(key)) if key.kind != KeyEventKind::Release => {
                    let ctrl_c = key.modifiers.contains(KeyModifiers::CONTROL) && key.code == KeyCode::Char('c');
                    if ctrl_c || !selection.press(key.code, &dashboard) {
                        return Ok(());
                    }
                }
                Some(_) => {}
                None => return Ok(()),
            },
        }
    }
}

/// Reads key presses and resize events on a blocking thread, until the receiver is dropped.
fn input() -> (Receiver<Event>, JoinHandle<()>) {
    let (sender, receiver) = channel(16);
    let reader = spawn_blocking(move || {
        while !sender.is_closed() {
            match event::poll(POLL_INTERVAL).and_then(|is_there| is_there.then(event::read).transpose()) {
                Ok(Some(event)) => drop(sender.blocking_send(event)),
                Ok(None) => {}
                Err(_) => return,
            }
        }
    });
    (receiver, reader)
}

fn has_colours() -> bool {
    std::env::var_os("NO_COLOR").is_none_or(|set| set.is_empty())
}

/// The user's selection in the dashboard.
#[derive(Debug, Default)]
struct Selection {
    colours: bool,
    /// The index of the selected lane.
    lane: Option<usize>,
    /// Whether the explanation of the selected process is shown.
    why: bool,
    /// The time of the selected event.
    moment: Option<Instant>,
}

impl Selection {
    fn view(&self) -> View {
        let Selection { colours, lane, why, .. } = *self;
        View { now: ZonedDateTime::now().time(), colours, lane, why, back_ms: self.back_ms() }
    }

    fn back_ms(&self) -> Option<u64> {
        self.moment.map(|moment| moment.elapsed().as_millis() as u64)
    }

    /// Handles a key press. Returns false if the user quits.
    fn press(&mut self, key: KeyCode, dashboard: &Dashboard) -> bool {
        let last = dashboard.lanes.len().saturating_sub(1);
        match key {
            KeyCode::Char('q') => return false,
            KeyCode::Esc => *self = Selection { colours: self.colours, ..Selection::default() },
            KeyCode::Down => self.lane = Some(self.lane.map_or(0, |lane| (lane + 1).min(last))),
            KeyCode::Up => self.lane = Some(self.lane.map_or(last, |lane| lane.saturating_sub(1))),
            KeyCode::Enter => {
                let notable = dashboard.lanes.iter().position(|lane| lane.notable);
                self.why = self.lane.is_none() || !self.why;
                self.lane = self.lane.or(notable).or(Some(0));
            }
            KeyCode::Left | KeyCode::Right => {
                self.moment = self.other_moment(key == KeyCode::Left, dashboard)
            }
            _ => {}
        }
        true
    }

    /// The time of the previous or next event. `None` means the present.
    fn other_moment(&self, earlier: bool, dashboard: &Dashboard) -> Option<Instant> {
        let back_ms = self.back_ms().unwrap_or(0);
        let mut moments = dashboard.happened.iter().map(|happened| happened.ago_ms);
        let found = match earlier {
            true => {
                moments.find(|ago| *ago > back_ms + screen::SIMULTANEOUS_MS).or(self.moment.map(|_| back_ms))
            }
            false => moments.take_while(|ago| ago + screen::SIMULTANEOUS_MS < back_ms).last(),
        };
        found.and_then(|ago| Instant::now().checked_sub(Duration::from_millis(ago)))
    }
}
