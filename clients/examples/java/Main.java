import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.util.List;
import java.util.concurrent.LinkedBlockingQueue;

/** Makes each call once for each key. Usage: java Main KEY... */
final class Main {
    public static void main(String[] keys) throws Exception {
        var store = new Store(System.getenv("KV_ENDPOINTS"), System.getenv("KV_TOKEN"), System.getenv("KV_CA"));
        for (var key : keys) {
            tour(store, key);
        }
    }

    private static void tour(Store store, String key) throws IOException, InterruptedException {
        var batches = new LinkedBlockingQueue<List<Watch.Event>>();
        var watch = new Watch(store, key, batches::add);
        runInBackground(watch);
        batches.take(); // The watch has started.

        System.out.println("count: " + store.increment(key));

        var old = store.get(key);
        System.out.println("value: " + new String(old.data(), UTF_8));
        System.out.println("swapped: " + store.compareAndSwap(key, old, "10".getBytes(UTF_8)));
        System.out.println("swapped again: " + store.compareAndSwap(key, old, "20".getBytes(UTF_8)));

        var events = batches.take();
        while (events.isEmpty()) {
            events = batches.take();
        }
        System.out.println("event: " + events.get(0).kind() + " " + events.get(0).data());

        watch.stop();
    }

    static void runInBackground(Watch watch) {
        var thread = new Thread(() -> {
            try {
                watch.run();
            } catch (IOException | InterruptedException error) {
                error.printStackTrace();
                System.exit(1);
            }
        });

        thread.setDaemon(true);
        thread.start();
    }
}
