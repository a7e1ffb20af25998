use std::time::{Duration, Instant};

use crate::TestClock;

const PAUSE: Duration = Duration::from_millis(20);

fn compute_for(duration: Duration) {
    let began = Instant::now();
    while began.elapsed() < duration {
        std::hint::spin_loop();
    }
}

#[tokio::test]
async fn idle_time_counts_timers_but_not_stalls() {
    let clock = TestClock::idle_time();
    let began = Instant::now();

    std::thread::sleep(PAUSE);
    assert_eq!(began.elapsed(), Duration::ZERO);

    tokio::time::sleep(PAUSE).await;
    assert!((PAUSE..2 * PAUSE).contains(&began.elapsed()), "{:?}", began.elapsed());

    drop(clock);
    assert!(began.elapsed() >= 2 * PAUSE);
}

#[tokio::test]
async fn a_busy_thread_causes_no_timeout() {
    let _clock = TestClock::idle_time_of_all_threads();

    let work = tokio::task::spawn_blocking(|| compute_for(3 * PAUSE));
    let outcome = tokio::time::timeout(PAUSE, work).await;

    assert!(outcome.is_ok());
}
