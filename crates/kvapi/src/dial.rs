//! Opens TCP connections, even while the DNS server is slow or down.
//!
//! A lookup runs in its own thread and outlives the connection attempt that started it, so a later
//! attempt can use its result. While a lookup is slow or fails, the addresses from the last
//! successful lookup are used.

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long to wait for a fresh lookup before using the cached addresses. A healthy DNS server
/// responds sooner.
const FRESH_LOOKUP_WAIT: Duration = Duration::from_millis(200);
/// How long an address is tried alone, as in RFC 8305.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of cached names: several times the number of nodes in a large cluster.
const NAMES_MAX: usize = 4096;

static NAMES: LazyLock<Mutex<HashMap<String, Name>>> = LazyLock::new(Mutex::default);

/// The outcome of a lookup; `None` while it runs.
type Lookup = watch::Receiver<Option<Result<(), String>>>;

#[derive(Default)]
struct Name {
    addresses: Vec<SocketAddr>,
    running: Option<Lookup>,
}

/// Connects to `host:port`. The caller sets the timeout.
///
/// # Errors
/// If the connection fails, or the name has never been resolved and its lookup fails.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    race(addresses_of(address).await?).await
}

/// Returns the addresses of `host:port`, in the order in which to try them.
pub(crate) async fn addresses_of(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    let addresses = resolve(address, |name| Ok(name.to_socket_addrs()?.collect())).await?;
    // Alternate the address families, because a broken route usually affects a whole family.
    let rank = |index: usize| {
        addresses[..index].iter().filter(|it| it.is_ipv4() == addresses[index].is_ipv4()).count()
    };
    let mut order = Vec::from_iter(0..addresses.len());
    order.sort_by_key(|index| rank(*index));
    Ok(order.into_iter().map(|index| addresses[index]).collect())
}

/// Starts an attempt for each address, without waiting long for the earlier attempts. Returns the
/// first connection.
pub(crate) async fn race(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let mut order = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut last_error = io::ErrorKind::AddrNotAvailable.into();
    loop {
        attempts.extend(order.next().map(TcpStream::connect));
        match timeout(NEXT_ADDRESS_DELAY, attempts.next()).await {
            Ok(Some(Ok(stream))) => return Ok(stream),
            Ok(Some(Err(error))) => last_error = error,
            Ok(None) => return Err(last_error),
            Err(_) => {}
        }
    }
}

async fn resolve(
    name: &str,
    look_up: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<Vec<SocketAddr>> {
    let mut lookup = start_lookup(name, look_up)?;
    let known = || names().get(name).map(|it| it.addresses.clone()).filter(|it| !it.is_empty());
    let mut finished = async || lookup.wait_for(Option::is_some).await.ok()?.clone();
    let outcome = match known() {
        Some(_) => timeout(FRESH_LOOKUP_WAIT, finished()).await.ok().flatten(),
        None => finished().await,
    };
    let reason = || outcome.and_then(Result::err).unwrap_or("the name has no address".to_owned());
    known().ok_or_else(|| io::Error::other(reason()))
}

/// Starts a lookup, or joins the running lookup of the same name.
fn start_lookup(
    name: &str,
    look_up: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<Lookup> {
    let mut all = names();
    if all.len() >= NAMES_MAX && !all.contains_key(name) {
        all.retain(|_, it| it.running.is_some());
    }
    let entry = all.entry(name.to_owned()).or_default();
    if let Some(running) = &entry.running {
        return Ok(running.clone());
    }
    let name = name.to_owned();
    let (done, lookup) = watch::channel(None);
    std::thread::Builder::new().name("lookup".to_owned()).spawn(move || {
        let found = look_up(&name);
        let mut all = names();
        let entry = all.entry(name).or_default();
        entry.running = None;
        let outcome = found.map(|addresses| entry.addresses = addresses);
        done.send_replace(Some(outcome.map_err(|error| error.to_string())));
    })?;
    Ok(entry.running.insert(lookup).clone())
}

fn names() -> MutexGuard<'static, HashMap<String, Name>> {
    NAMES.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(port: u16) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([127, 0, 0, 1], port))]
    }

    #[tokio::test]
    async fn a_failed_lookup_falls_back_to_the_last_address_and_a_new_one_replaces_it() {
        let fails = |_: &str| Err(io::Error::other("no such name"));
        assert_eq!(resolve("a:1", fails).await.unwrap_err().to_string(), "no such name");
        assert_eq!(resolve("a:1", |_| Ok(at(1))).await.unwrap(), at(1));
        assert_eq!(resolve("a:1", fails).await.unwrap(), at(1));
        while resolve("a:1", |_| Ok(at(2))).await.unwrap() != at(2) {}
    }

    #[tokio::test]
    async fn an_address_that_drops_packets_does_not_hide_the_next() {
        let [full, open] = [(); 2].map(|()| {
            let socket = tokio::net::TcpSocket::new_v4().unwrap();
            socket.bind(at(0)[0]).unwrap();
            socket.listen(0).unwrap()
        });
        let addresses = [&full, &open].map(|it| it.local_addr().unwrap());
        // A listener with a full backlog drops further SYNs.
        let _queued = TcpStream::connect(addresses[0]).await.unwrap();
        let stream = timeout(Duration::from_secs(20), race(addresses.to_vec())).await.unwrap();
        assert_eq!(stream.unwrap().peer_addr().unwrap(), addresses[1]);
    }

    #[tokio::test]
    async fn a_lookup_outlives_its_attempt_and_runs_once() {
        let (release, released) = std::sync::mpsc::channel::<()>();
        let slow = move |_: &str| released.recv().map(|()| at(1)).map_err(io::Error::other);
        timeout(Duration::from_millis(10), resolve("b:1", slow)).await.unwrap_err();
        let (second, ()) = tokio::join!(biased; resolve("b:1", |_| Ok(at(2))), async { release.send(()).unwrap() });
        assert_eq!(second.unwrap(), at(1));

        let (_held, never) = std::sync::mpsc::channel::<()>();
        let hangs = move |_: &str| never.recv().map(|()| at(3)).map_err(io::Error::other);
        assert_eq!(resolve("b:1", hangs).await.unwrap(), at(1));
    }
}
