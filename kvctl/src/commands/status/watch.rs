//! `kvctl status --watch`: redraws the status in place on a terminal, and elsewhere prints it
//! whenever it changes.
//!
//! While no node responds, the terminal keeps the last status and shows its age.

use std::time::{Duration, Instant};

use kvapi::overview::Overview;
use kvapi::{Client, ClientError};
use tokio::sync::watch;

use super::{print, screen, without_sizes};
use crate::exit::Failure;
use crate::globals::Globals;
use crate::interrupts::Interrupts;
use crate::output::{self, Format, entry, note, span};
use crate::overview;
use crate::terminal::Screen;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// An older status is shown with a warning.
const AGE_MAX: Duration = Duration::from_secs(3);

/// The latest status and when it was fetched.
#[derive(Clone, Debug)]
struct Observation {
    status: Overview,
    at: Instant,
    /// The error of the last poll, if it failed.
    failure: Option<String>,
}

impl Observation {
    fn new(status: Overview) -> Self {
        Self { status, at: Instant::now(), failure: None }
    }

    /// Returns a warning with the age and the last error if the status is older than `AGE_MAX`.
    fn stale_warning(&self) -> Option<String> {
        let age = self.at.elapsed();
        if age < AGE_MAX {
            return None;
        }
        let reason = self.failure.as_ref().map(|reason| format!(" ({reason})"));
        let label = "NO RESPONSE";
        let since = span(millis(age));
        let text =
            format!("for {since}{}: this status may be outdated", reason.unwrap_or_default());
        Some(entry(label, &text).replacen(label, &output::red(label), 1))
    }
}

/// Watches the cluster, starting with the report `first`, until the user quits.
pub async fn run(globals: &Globals, client: Client, first: Overview) -> Result<(), Failure> {
    // Fetch the ring, so that the client can fall back to other nodes if the endpoints become
    // unreachable.
    let _ = client.refresh().await;
    match globals.output == Format::Table && Screen::is_available() {
        true => in_place(globals, client, first).await,
        false => Box::pin(print_changes(globals, &client, first)).await,
    }
}

async fn in_place(globals: &Globals, client: Client, first: Overview) -> Result<(), Failure> {
    let mut interrupts = Interrupts::listen()?;
    let (sender, mut latest) = watch::channel(Observation::new(first));
    let poller = tokio::spawn(poll(client, sender));
    let failed = |error| Failure::of_stdout(&error);
    let mut terminal = Screen::open().map_err(failed)?;
    loop {
        let now = latest.borrow_and_update().clone();
        let age = now.at.elapsed();
        let title = now.stale_warning().unwrap_or_else(|| {
            entry("updated", &format!("{} ago; press q to quit", span(millis(age))))
        });
        terminal.draw(&(title + &screen(globals, &now.status))).map_err(failed)?;
        tokio::select! {
            Ok(()) = latest.changed() => {}
            // Redraw to update the age.
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            () = interrupts.next() => break,
            key = terminal.key() => if matches!(key, b'q' | b'Q') { break },
        }
    }
    poller.abort();
    drop(terminal);
    // Print the last status on the normal screen, so that the next step can be copied.
    let last = latest.borrow().clone();
    output::text(&(last.stale_warning().unwrap_or_default() + &screen(globals, &last.status)))
}

async fn poll(client: Client, sender: watch::Sender<Observation>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match overview::fetch(&client, false).await {
            Ok(status) => drop(sender.send_replace(Observation::new(status))),
            Err(error) => sender.send_modify(|latest| latest.failure = Some(error.to_string())),
        }
    }
}

fn millis(age: Duration) -> u64 {
    u64::try_from(age.as_millis()).unwrap_or(u64::MAX)
}

async fn print_changes(globals: &Globals, client: &Client, first: Overview) -> Result<(), Failure> {
    let mut last = String::new();
    let mut found: Result<Overview, ClientError> = Ok(first);
    loop {
        let text = match &found {
            Ok(status) => screen(globals, &without_sizes(status)),
            Err(_) => String::new(),
        };
        if text != last {
            match &found {
                Ok(status) => print(globals, status, &[])?,
                Err(error) => note(&format!("no response: {error}")),
            }
            last = text;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        found = overview::fetch(client, false).await;
    }
}
