import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.util.concurrent.CountDownLatch;

/**
 * Calls the example until standard input closes. See test_examples_under_load.py.
 * Usage: Load PREFIX WORKERS
 */
final class Load {
    private static volatile boolean isStopped;

    public static void main(String[] arguments) throws Exception {
        var store = new Store(System.getenv("KV_ENDPOINTS"), System.getenv("KV_TOKEN"), System.getenv("KV_CA"));
        var prefix = arguments[0];

        var watching = new CountDownLatch(1);
        Main.runInBackground(new Watch(store, prefix, events -> {
            watching.countDown();
            events.forEach(event -> System.out.println("event " + event.data()));
        }));
        watching.await();

        for (int worker = Integer.parseInt(arguments[1]); worker > 0; worker--) {
            var key = prefix + worker;
            new Thread(() -> work(store, key)).start();
        }

        System.in.readAllBytes();
        isStopped = true;

        // The watch continues until the test ends the process.
        Thread.currentThread().join();
    }

    private static void work(Store store, String key) {
        try {
            while (!isStopped) {
                var count = Long.toString(store.increment(key + "/count"));
                var old = store.get(key + "/copy");
                var isSwapped = store.compareAndSwap(key + "/copy", old, count.getBytes(UTF_8));

                System.out.println("round " + key + " " + count + " " + isSwapped);
                Thread.sleep(50);
            }
            System.out.println("stopped " + key);
        } catch (IOException | InterruptedException error) {
            error.printStackTrace();
            System.exit(1);
        }
    }
}
