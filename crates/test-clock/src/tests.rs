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

#[tokio::test]
async fn fast_forward_skips_a_long_sleep() {
    const DAY: Duration = Duration::from_secs(24 * 60 * 60);

    let _clock = TestClock::fast_forward();
    let began = Instant::now();

    tokio::time::sleep(DAY).await;

    assert!((DAY..DAY + PAUSE).contains(&began.elapsed()), "{:?}", began.elapsed());
}
