//! `kvctl status --watch`: the status again and again, in place on a terminal; elsewhere one after another, each
//! time that it has changed.
//!
//! What was last seen stays, with its age, while nobody answers.

use std::time::{Duration, Instant};

use kvapi::{Client, ClientError};
use tokio::sync::watch;

use super::{Report, print, screen};
use crate::exit::Failure;
use crate::globals::Globals;
use crate::interrupts::Interrupts;
use crate::output::{self, Format, entry, note, span};
use crate::terminal::Screen;

/// Pause between two looks at the cluster.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A status that is older is not shown without saying so.
const AGE_MAX: Duration = Duration::from_secs(3);

/// What is known.
#[derive(Clone, Debug)]
struct Seen {
    status: Report,
    at: Instant,
    /// Why the last look has found nothing.
    failure: Option<String>,
}

impl Seen {
    fn new(status: Report) -> Self {
        Self { status, at: Instant::now(), failure: None }
    }

    /// How old it is, and why, if that is worth a complaint.
    fn complaint(&self) -> Option<String> {
        let age = self.at.elapsed();
        if age < AGE_MAX {
            return None;
        }
        let reason = self.failure.as_ref().map(|reason| format!(" ({reason})"));
        let (label, since) = ("NO RESPONSE", span(millis(age)));
        let text =
            format!("for {since}{}: this status may be outdated", reason.unwrap_or_default());
        Some(entry(label, &text).replacen(label, &output::red(label), 1))
    }
}

/// Watches a cluster that has just had this status, until somebody ends it.
pub async fn run(globals: &Globals, client: Client, first: Report) -> Result<(), Failure> {
    // With the ring it knows whom to ask when the endpoints are gone. Without it they are all there is.
    let _ = client.refresh().await;
    match globals.output == Format::Table && Screen::is_there() {
        true => in_place(globals, client, first).await,
        false => one_after_another(globals, &client, first).await,
    }
}

async fn in_place(globals: &Globals, client: Client, first: Report) -> Result<(), Failure> {
    let mut interrupts = Interrupts::listen()?;
    let (tell, mut seen) = watch::channel(Seen::new(first));
    let looking = tokio::spawn(look(client, tell));
    let failed = |error| Failure::of_stdout(&error);
    let mut terminal = Screen::open().map_err(failed)?;
    loop {
        let now = seen.borrow_and_update().clone();
        let age = now.at.elapsed();
        let title = now.complaint().unwrap_or_else(|| {
            entry("updated", &format!("{} ago; press q to quit", span(millis(age))))
        });
        terminal.draw(&(title + &screen(globals, &now.status))).map_err(failed)?;
        tokio::select! {
            Ok(()) = seen.changed() => {}
            // It has become older.
            () = tokio::time::sleep(LOOK_EVERY) => {}
            () = interrupts.next() => break,
            key = terminal.key() => if matches!(key, b'q' | b'Q') { break },
        }
    }
    looking.abort();
    drop(terminal);
    // So that the next step can be copied.
    let last = seen.borrow().clone();
    output::text(&(last.complaint().unwrap_or_default() + &screen(globals, &last.status)))
}

async fn look(client: Client, tell: watch::Sender<Seen>) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        match Report::fetch(&client).await {
            Ok(status) => drop(tell.send_replace(Seen::new(status))),
            Err(error) => tell.send_modify(|seen| seen.failure = Some(error.to_string())),
        }
    }
}

fn millis(age: Duration) -> u64 {
    u64::try_from(age.as_millis()).unwrap_or(u64::MAX)
}

async fn one_after_another(
    globals: &Globals,
    client: &Client,
    first: Report,
) -> Result<(), Failure> {
    let mut last = String::new();
    let mut found: Result<Report, ClientError> = Ok(first);
    loop {
        let text = match &found {
            Ok(status) => screen(globals, &status.without_sizes()),
            Err(_) => String::new(),
        };
        if text != last {
            match &found {
                Ok(status) => print(globals, status)?,
                Err(error) => note(&format!("no response: {error}")),
            }
            last = text;
        }
        tokio::time::sleep(LOOK_EVERY).await;
        found = Report::fetch(client).await;
    }
}
