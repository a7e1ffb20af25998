<?php
// Increments a counter in a session, one request at a time, and prints each new value.
// usage: php session.php SESSION-ID REQUESTS [destroy]

// phpredis reports a failure to lock or unlock only as a notice or warning.
set_error_handler(function ($level, $message) {
    fwrite(STDERR, "$message\n");
    exit(1);
});

$counts = [];
for ($request = 0; $request < (int) $argv[2]; $request++) {
    session_id($argv[1]);
    session_start();
    $count = ($_SESSION['count'] ?? 0) + 1;
    // Without a lock, concurrent requests would overwrite each other here.
    usleep(2000);
    $counts[] = $_SESSION['count'] = $count;
    if (isset($argv[3])) {
        session_destroy();
    } else {
        session_write_close();
    }
}
echo json_encode($counts);
